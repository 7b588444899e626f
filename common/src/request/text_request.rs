//! A request as text, for servers that tokenise by themselves: clouds.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::catalogue::ModelDigests;
use crate::id::{KeyId, ModelName, RequestId};
use crate::policy::class::Class;
use crate::policy::role::Pools;
use crate::policy::sampling::Sampling;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum TextPrompt {
    /// Role and text of each message.
    Chat(Vec<(String, String)>),
    /// Plain text for the model to continue.
    Text(String),
}

/// One answer to a prompt, with what a client asked for as far as servers of the OpenAI API agree on it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TextRequest {
    pub request: RequestId,
    /// Index among the `n` answers to the prompt.
    pub choice: u32,
    /// The model, by its name in the catalogue.
    pub model: ModelName,
    /// What the cluster has under that name.
    pub digests: ModelDigests,
    pub class: Class,
    /// The API key that asked.
    pub key: Option<KeyId>,
    /// Unless any kind is allowed, no cloud may answer.
    pub pools: Pools,
    pub prompt: TextPrompt,
    /// Tokens of the prompt, as this cluster's tokenizer of the model counts them.
    pub prompt_tokens: u32,
    /// Longest answer, in tokens.
    pub max_tokens: u32,
    /// Texts that end the answer.
    pub stops: Vec<String>,
    pub temperature: f32,
    pub top_p: f32,
    pub presence_penalty: f32,
    pub frequency_penalty: f32,
    /// Where the client named one.
    pub seed: Option<u64>,
    /// Body of the request as the client meant it, a JSON object: with tools, schemas and images, and without defaults.
    pub body: Option<Arc<str>>,
}

/// Part of an answer of another program's server, beside its text.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TextPart {
    /// Reasoning; empty to signal progress.
    Reasoning(String),
    /// A call of a tool.
    Call {
        /// Name of the tool.
        name: String,
        /// Its arguments as the model wrote them.
        arguments: String,
    },
}

impl TextRequest {
    /// A request for a short answer, with everything else as it is usual.
    pub fn new(model: ModelName, prompt: TextPrompt, max_tokens: u32) -> Self {
        let sampling = Sampling::default();
        Self {
            request: RequestId::from_bits(0),
            choice: 0,
            model,
            digests: ModelDigests::default(),
            class: Class::Interactive,
            key: None,
            pools: Pools::default(),
            prompt,
            prompt_tokens: 1,
            max_tokens,
            stops: Vec::new(),
            temperature: sampling.temperature,
            top_p: sampling.top_p,
            presence_penalty: sampling.presence_penalty,
            frequency_penalty: sampling.frequency_penalty,
            seed: None,
            body: None,
        }
    }

    /// Most tokens that the prompt has in any tokenizer: one for each byte, and those that a template adds to each
    /// message.
    pub fn most_prompt_tokens(&self) -> u64 {
        const TEMPLATE_OVERHEAD_TOKENS: usize = 16;
        let bytes = match &self.prompt {
            TextPrompt::Chat(messages) => {
                let of_message =
                    |(role, text): &(String, String)| role.len() + text.len() + TEMPLATE_OVERHEAD_TOKENS;
                messages.iter().map(of_message).sum::<usize>()
            }
            TextPrompt::Text(text) => text.len(),
        };
        let bytes = bytes.max(self.body.as_deref().map_or(0, most_body_tokens));
        let most = (bytes + TEMPLATE_OVERHEAD_TOKENS) as u64;
        most.max(self.prompt_tokens.into())
    }

    /// Usage that a server reports, unless it is impossible; `texts` counts the texts of the answer.
    pub fn plausible(&self, usage: Usage, texts: u64) -> Option<Usage> {
        /// Tolerance for servers that count what they add.
        const USAGE_TOLERANCE_FACTOR: u64 = 2;
        let Usage { prompt, answer, cached } = usage;
        let most = self.most_prompt_tokens().saturating_add(self.max_tokens.into());
        let sum = usage.sum();
        let is_plausible =
            prompt > 0 && (answer > 0 || texts == 0) && sum <= most.saturating_mul(USAGE_TOLERANCE_FACTOR);
        is_plausible.then_some(Usage { cached: cached.min(prompt), ..usage })
    }
}

/// One token for each byte of a body, but no more for an image's file than any server makes of it.
fn most_body_tokens(body: &str) -> usize {
    /// Its quotes would be escaped within a text.
    const IMAGE_PART: &str = r#""image_url":{"url":"data:"#;
    /// Four times the 16,384 that Qwen's processor gives the largest image.
    const MAX_IMAGE_TOKENS: usize = 64 * 1024;
    let files = body.split(IMAGE_PART).skip(1).filter_map(|rest| rest.find('"'));
    body.len() - files.map(|bytes| bytes.saturating_sub(MAX_IMAGE_TOKENS)).sum::<usize>()
}

/// Tokens that a server says a request took.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage {
    pub prompt: u64,
    pub answer: u64,
    /// Prompt tokens that the server had in a cache; 0 if it does not say.
    pub cached: u64,
}

impl Usage {
    /// Adds the prompt's and the answer's tokens.
    pub fn sum(&self) -> u64 {
        self.prompt.saturating_add(self.answer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_image_is_not_counted_as_text() {
        let data = "A".repeat(4_000_000);
        let image = format!(r#"{{"image_url":{{"url":"data:image/png;base64,{data}"}}}}"#);
        assert!((2 * 65_536..2 * 66_000).contains(&most_body_tokens(&image.repeat(2))));
        let quoted = image.replace('"', "\\\"");
        assert_eq!(most_body_tokens(&quoted), quoted.len());
    }
}
