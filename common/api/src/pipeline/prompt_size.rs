//! Refuses oversized prompts before they are tokenised, which takes a hundred times their text in memory.

use pomona_common::failure::InvalidCode;
use pomona_common::{Failure, ModelRecord, limits};
use pomona_text::{Message, ModelText, ToolCall};

use crate::http::error::Refusal;
use crate::request::completion::{CompletionRequest, Prompt};

/// Rough bytes per token where no tokenizer is available: English in current ones.
pub(super) const TOKEN_BYTES: usize = 4;
/// Longest text that is tokenised without a look at its beginning.
const UNSAMPLED_BYTES: usize = 1024 * 1024;
const PIECE_BYTES: usize = 64 * 1024;
/// Tokens that a cut between two pieces may add.
const CUT_TOKENS: usize = 16;

/// Bounds of one prompt.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PromptSize {
    trained_context: u32,
    usable_context: u32,
    /// Field of the prompt.
    parameter: &'static str,
}

impl PromptSize {
    pub(crate) fn new(model: &ModelRecord, usable_context: u32, parameter: &'static str) -> Self {
        Self { trained_context: model.context, usable_context, parameter }
    }

    /// Checks a prompt that is about to be tokenised.
    pub(crate) fn check(self, text: &ModelText, prompt: &str) -> Result<(), Refusal> {
        if prompt.len() <= UNSAMPLED_BYTES {
            return Ok(());
        }
        let count = |piece: &str| text.encode(piece).map_or(0, |ids| ids.len());
        let tokens = tokens_beyond(prompt, self.trained_context as usize, count);
        self.verdict(tokens, prompt.len())
    }

    /// Checks a prompt for another program's server, which counts tokens itself.
    pub(crate) fn check_estimate(self, tokens: u32, bytes: usize) -> Result<(), Refusal> {
        let is_beyond = bytes > limits::PROMPT_TEXT_BYTES && tokens >= self.trained_context;
        self.verdict(is_beyond.then_some(tokens as usize), bytes)
    }

    /// Checks the tokens of a request's images before they are decoded.
    pub(crate) fn check_images(self, image_tokens: u32, request: &CompletionRequest) -> Result<(), Refusal> {
        let with_text = || {
            let of_text = |prompt: &Prompt| estimate(prompt, &request.tools.definitions) as usize;
            image_tokens as usize + request.prompts.iter().map(of_text).sum::<usize>()
        };
        self.verdict((image_tokens >= self.trained_context).then(with_text), 0)
    }

    fn verdict(self, tokens_beyond: Option<usize>, bytes: usize) -> Result<(), Refusal> {
        if let Some(tokens) = tokens_beyond {
            return Err(Refusal::TooLong {
                tokens: u32::try_from(tokens).unwrap_or(u32::MAX),
                context: self.usable_context,
                parameter: self.parameter,
            });
        }
        let most = limits::PROMPT_TEXT_BYTES;
        if bytes > most {
            let text = format!("the prompt has {bytes} bytes of text, and the limit is {most}");
            return Err(Failure::invalid(self.parameter, InvalidCode::ContextLengthExceeded, text).into());
        }
        Ok(())
    }
}

/// Counts tools and calls too: they are most of an agent's prompt, whose size sets the time for its prefill.
pub(super) fn estimate(prompt: &Prompt, tools: &[serde_json::Value]) -> u32 {
    let of_call = |call: &ToolCall| call.function.arguments.to_string().len();
    let of_message = |message: &Message| {
        let calls: usize = message.tool_calls.iter().map(of_call).sum();
        message.content.len() + calls + TOKEN_BYTES
    };
    let bytes = match prompt {
        Prompt::Chat(messages) => {
            let tools = tools.iter().map(|tool| tool.to_string().len());
            messages.iter().map(of_message).chain(tools).sum()
        }
        Prompt::Text(text) => text.len(),
        Prompt::Fill(fill) => fill.bytes(),
        Prompt::Tokens(ids) => ids.len() * TOKEN_BYTES,
        Prompt::Input(input) => input.to_string().len(),
    };
    u32::try_from(bytes.div_ceil(TOKEN_BYTES)).unwrap_or(u32::MAX).max(1)
}

/// Estimates the tokens of a prompt from its beginning, if that alone exceeds the context.
fn tokens_beyond(prompt: &str, context: usize, count: impl Fn(&str) -> usize) -> Option<usize> {
    let (mut read, mut tokens, mut pieces) = (0, 0, 0);
    while read < prompt.len().min(limits::PROMPT_TEXT_BYTES) {
        let end = prompt.ceil_char_boundary(read + PIECE_BYTES);
        tokens += count(&prompt[read..end]);
        (read, pieces) = (end, pieces + 1);
        if tokens > context + pieces * CUT_TOKENS {
            return Some(tokens * prompt.len() / read);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn huge_prompt_is_tokenised_only_partially() {
        let (prompt, read) = ("€".repeat(10_000_000), Cell::new(0));
        let count = |piece: &str| {
            read.set(read.get() + piece.len());
            piece.len() / 3
        };
        assert_eq!(tokens_beyond(&prompt, 100_000, count), Some(10_000_000));
        assert!(read.get() < 300_000 + PIECE_BYTES, "{read:?}");
    }

    #[test]
    fn chunked_count_never_rejects_a_fitting_prompt() {
        let prompt = "a".repeat(2_000_000);
        assert_eq!(tokens_beyond(&prompt, 500_001, |piece| piece.len() / 4 + 2), None);
    }
}
