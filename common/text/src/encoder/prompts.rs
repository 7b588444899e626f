//! The named prompts of an embedding model, such as those for queries and for documents.

use std::collections::BTreeMap;

use pomona_common::{EncoderSpec, hex};

use super::{InputError, InputTokens};
use crate::ModelText;

/// They follow the spec in the place of a chat template, as JSON in hexadecimal digits.
const START: &str = "{# prompts=";
const END: &str = " #}";

impl ModelText {
    /// The prefixes that a request can select, by name.
    pub fn prompts(&self) -> BTreeMap<String, String> {
        let template = self.encoder().map(|_| self.bundle.chat_template.as_str());
        template.and_then(of_template).unwrap_or_default()
    }

    /// As [`ModelText::encode_input`], with `prompt` in the place of the default one, and at most `context` tokens.
    ///
    /// # Errors
    /// As there.
    pub fn encode_prompted_input(
        &self,
        prompt: &str,
        text: &str,
        context: Option<u32>,
        truncate: bool,
    ) -> Result<InputTokens, InputError> {
        let spec = self.encoder().ok_or(InputError::NoEncoder)?;
        let spec = EncoderSpec {
            prefix: prompt.to_owned(),
            max_tokens: spec.max_tokens.min(context.unwrap_or(u32::MAX)),
            ..spec.clone()
        };
        super::encode(&self.tokenizer, &spec, (text, None), truncate)
    }
}

fn of_template(template: &str) -> Option<BTreeMap<String, String>> {
    let (_, digits) = template.strip_suffix(END)?.split_once(START)?;
    serde_json::from_slice(&hex::decode(digits)?).ok()
}
