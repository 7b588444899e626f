//! Tasks of models, and the facts about an embedding or rerank model that an endpoint needs.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::hex;

/// The kind of request that a model answers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ModelTask {
    /// Chats and plain completions.
    #[default]
    Chat,
    Embedding,
    Rerank,
}

impl ModelTask {
    pub(crate) const ENCODERS: [Self; 2] = [Self::Embedding, Self::Rerank];

    pub fn as_str(self) -> &'static str {
        match self {
            Self::Chat => "chat",
            Self::Embedding => "embedding",
            Self::Rerank => "rerank",
        }
    }

    pub fn is_chat(self) -> bool {
        self == Self::Chat
    }
}

impl fmt::Display for ModelTask {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

/// Inputs and outputs of an embedding or rerank model.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EncoderSpec {
    pub task: ModelTask,
    /// Numbers in a vector; 1 for a reranker.
    pub width: u32,
    /// Longest input, special tokens included.
    pub max_tokens: u32,
    /// Whether vectors have length 1.
    pub is_normalized: bool,
    /// Whether a reranker's score is the sigmoid of its logit.
    pub has_sigmoid: bool,
    /// Whether the second text of a pair has its own token type.
    pub has_segments: bool,
    /// Whether texts are put in lower case before the tokenizer sees them.
    pub lowercase: bool,
    /// The model's default prompt, which precedes every text; with `asks_yes_no`, the default instruction.
    pub prefix: String,
    /// Whether a pair goes into the prompt of Qwen3's reranker, whose logit is that of `yes` less that of `no`.
    pub asks_yes_no: bool,
}

/// Stored digests cover these words.
const TEMPLATE_START: &str =
    "{{ raise_exception('this is an embedding or rerank model, which cannot chat') }}{# ";
const TEMPLATE_END: &str = " #}";
/// Absent for other models, whose templates keep their digests.
const YES_NO_FIELD: &str = " prompt=yes_no";

impl EncoderSpec {
    /// Turns a reranker's logit into its score.
    pub fn score(&self, logit: f32) -> f32 {
        if self.has_sigmoid { 1.0 / (1.0 + (-logit).exp()) } else { logit }
    }

    /// Writes the spec as a chat template. In that place it reaches every endpoint, and the template's digest covers it, so
    /// the text must never change.
    pub fn as_template(&self) -> String {
        format!(
            "{TEMPLATE_START}task={} width={} max_tokens={} normalized={} sigmoid={} segments={} lowercase={} \
             prefix={}{}{TEMPLATE_END}",
            self.task,
            self.width,
            self.max_tokens,
            self.is_normalized,
            self.has_sigmoid,
            self.has_segments,
            self.lowercase,
            hex::encode(&self.prefix),
            if self.asks_yes_no { YES_NO_FIELD } else { "" },
        )
    }

    /// Reads the result of [`EncoderSpec::as_template`]; `None` for the template of a chat model.
    pub fn of_template(template: &str) -> Option<Self> {
        let fields = template.strip_prefix(TEMPLATE_START)?;
        let fields = fields.strip_suffix(TEMPLATE_END)?;
        let field = |name: &str| {
            let mut pairs = fields.split(' ').filter_map(|pair| pair.split_once('='));
            pairs.find_map(|(key, value)| (key == name).then_some(value))
        };
        let (task, prefix) = (field("task")?, field("prefix")?);
        let prefix = hex::decode(prefix);
        let mut tasks = ModelTask::ENCODERS.into_iter();
        Some(Self {
            task: tasks.find(|known| known.as_str() == task)?,
            width: field("width")?.parse().ok()?,
            max_tokens: field("max_tokens")?.parse().ok()?,
            is_normalized: field("normalized")?.parse().ok()?,
            has_sigmoid: field("sigmoid")?.parse().ok()?,
            has_segments: field("segments")?.parse().ok()?,
            lowercase: field("lowercase")?.parse().ok()?,
            prefix: String::from_utf8(prefix?).ok()?,
            asks_yes_no: fields.contains(YES_NO_FIELD),
        })
    }
}

/// An adopted server does not say what its models are for, so their names decide.
pub fn is_chat_model(name: &str, task: Option<ModelTask>) -> bool {
    match task {
        Some(task) => task.is_chat(),
        None => !["embed", "rerank"].iter().any(|word| name.to_lowercase().contains(*word)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn template_is_stable_and_round_trips() {
        let spec = EncoderSpec {
            task: ModelTask::Embedding,
            width: 384,
            max_tokens: 256,
            is_normalized: true,
            has_segments: true,
            prefix: "é #}".into(),
            ..EncoderSpec::default()
        };
        let template = "{{ raise_exception('this is an embedding or rerank model, which cannot chat') }}{# \
            task=embedding width=384 max_tokens=256 normalized=true sigmoid=false segments=true lowercase=false \
            prefix=c3a920237d #}";
        assert_eq!(spec.as_template(), template);
        assert_eq!(EncoderSpec::of_template(template), Some(spec));
        assert_eq!(EncoderSpec::of_template("{{ messages }}"), None);
        assert_eq!(EncoderSpec::of_template(&template.replace("c3a9", "c3a")), None);
    }

    #[test]
    fn template_of_a_yes_no_reranker_is_stable_and_round_trips() {
        let spec = EncoderSpec {
            task: ModelTask::Rerank,
            prefix: "a".into(),
            asks_yes_no: true,
            ..EncoderSpec::default()
        };
        let template = spec.as_template();
        assert!(template.ends_with(" segments=false lowercase=false prefix=61 prompt=yes_no #}"));
        assert_eq!(EncoderSpec::of_template(&template), Some(spec));
    }

    #[test]
    fn score_is_the_logit_or_its_sigmoid() {
        let spec = |has_sigmoid| EncoderSpec { has_sigmoid, ..EncoderSpec::default() };
        assert_eq!(spec(false).score(-3.0), -3.0);
        let scores = [-200.0, 0.0, 200.0].map(|logit| spec(true).score(logit));
        assert_eq!(scores, [0.0, 0.5, 1.0]);
    }
}
