//! Tokenises the inputs of embedding and rerank models.

mod prompts;
#[cfg(test)]
mod tests;
pub(crate) mod yes_no;

use pomona_common::EncoderSpec;

use crate::tokenizer::Tokenizer;

/// One input of an encoder, with its special tokens.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InputTokens {
    pub ids: Vec<u32>,
    /// Number of leading tokens with type 0: all, except in a pair of a model with token types. In the prompt of
    /// Qwen3's reranker, those before its suffix.
    pub first_segment: u32,
    pub is_cut: bool,
}

/// A text that cannot be an encoder's input.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InputError {
    #[error("the input has {tokens} tokens, and the model takes {max} at most")]
    TooLong { tokens: usize, max: u32 },
    #[error("the input has no tokens")]
    Empty,
    #[error("the model is not an embedding or rerank model")]
    NoEncoder,
    #[error("the tokenizer refuses the input: {0}")]
    Tokenizer(String),
}

impl From<tokenizers::Error> for InputError {
    fn from(error: tokenizers::Error) -> Self {
        Self::Tokenizer(error.to_string())
    }
}

/// Tokenises a text or a pair as transformers does: truncation shortens the longer text, and keeps special tokens.
pub(crate) fn encode(
    tokenizer: &Tokenizer,
    spec: &EncoderSpec,
    (first, second): (&str, Option<&str>),
    truncate: bool,
) -> Result<InputTokens, InputError> {
    let cased = |text: &str| if spec.lowercase { text.to_lowercase() } else { text.to_owned() };
    let (first, second) = (cased(&[spec.prefix.as_str(), first].concat()), second.map(cased));
    let tokenise = |max_tokens| match &second {
        Some(second) => tokenizer.encode_wrapped((&first, second), max_tokens),
        None => tokenizer.encode_wrapped(&first, max_tokens),
    };

    let mut whole = tokenise(None)?;
    let (tokens, max) = (whole.len(), spec.max_tokens);
    let is_cut = tokens > max as usize;
    if is_cut {
        if !truncate || tokenizer.wrapping(second.is_some()).n_special() >= max as usize {
            return Err(InputError::TooLong { tokens, max });
        }
        whole = tokenise(Some(max as usize))?;
    }
    if whole.is_empty() {
        return Err(InputError::Empty);
    }
    let types = whole.type_ids().filter(|_| spec.has_segments);
    let first_segment = types.and_then(|types| types.iter().position(|id| *id != 0)).unwrap_or(whole.len());
    Ok(InputTokens { ids: whole.ids().to_vec(), first_segment: first_segment as u32, is_cut })
}
