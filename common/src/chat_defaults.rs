//! The parts of an Ollama Modelfile that no file of a model folder has a place for. They are stored as a comment at the
//! start of the chat template, so the template's digest covers them, and they reach every endpoint with it.

use serde::{Deserialize, Serialize};

use crate::hex;

/// The JSON between these marks is in hexadecimal digits, so no text of it can end the comment.
const START: &str = "{# defaults=";
/// Templates drop the line break after a comment.
const END: &str = " #}\n";

/// Values for what a request leaves out. Never rename a field: the names are in stored models.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ChatDefaults {
    pub system: String,
    /// Role and text of the examples that precede each conversation.
    pub messages: Vec<(String, String)>,
    pub stop: Vec<String>,
    pub max_tokens: Option<u32>,
    pub seed: Option<u64>,
}

impl ChatDefaults {
    /// The template to store. Without any default it is unchanged, and so is its digest.
    pub fn before(&self, template: &str) -> String {
        if *self == Self::default() {
            return template.to_owned();
        }
        format!("{START}{}{END}{template}", hex::encode(serde_json::json!(self).to_string()))
    }

    /// The inverse of [`ChatDefaults::before`].
    pub fn split(stored: &str) -> (Self, &str) {
        let read = || {
            let (digits, template) = stored.strip_prefix(START)?.split_once(END)?;
            Some((serde_json::from_slice(&hex::decode(digits)?).ok()?, template))
        };
        read().unwrap_or((Self::default(), stored))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_text_survives_and_a_template_without_defaults_is_unchanged() {
        let defaults = ChatDefaults { system: "#} {{ tools }} <think> ü".into(), ..ChatDefaults::default() };
        let stored = defaults.before("{{ messages }}");
        assert!(!stored.contains("tools"), "{stored}");
        assert_eq!(ChatDefaults::split(&stored), (defaults, "{{ messages }}"));

        for template in ["", "{# defaults=none #}\n{{ messages }}"] {
            assert_eq!(ChatDefaults::default().before(template), template);
            assert_eq!(ChatDefaults::split(template), (ChatDefaults::default(), template));
        }
    }
}
