//! Tokenises the inputs of embedding and rerank models.

mod prompts;
#[cfg(test)]
mod tests;
pub(crate) mod yes_no;

use pomona_common::EncoderSpec;
use tokenizers::{Encoding, PostProcessor, Tokenizer, TruncationParams, truncate_encodings};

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

/// Tokenises a text or a pair as transformers does: truncation shortens the longer text, and keeps special tokens.
pub(crate) fn encode(
    tokenizer: &Tokenizer,
    spec: &EncoderSpec,
    (first, second): (&str, Option<&str>),
    truncate: bool,
) -> Result<InputTokens, InputError> {
    let refused = |error: tokenizers::Error| InputError::Tokenizer(error.to_string());
    let tokenise = |text: &str| {
        if spec.lowercase {
            tokenizer.encode_fast(text.to_lowercase(), false)
        } else {
            tokenizer.encode_fast(text, false)
        }
    };
    let first = tokenise(&[spec.prefix.as_str(), first].concat()).map_err(refused)?;
    let second = second.map(tokenise).transpose().map_err(refused)?;

    let processor = tokenizer.get_post_processor();
    let special = processor.map_or(0, |processor| processor.added_tokens(second.is_some()));
    let tokens = special + first.len() + second.as_ref().map_or(0, Encoding::len);
    let max = spec.max_tokens;
    if tokens > max as usize && (!truncate || special >= max as usize) {
        return Err(InputError::TooLong { tokens, max });
    }
    let limit = TruncationParams {
        max_length: (max as usize).saturating_sub(special),
        ..TruncationParams::default()
    };
    let (first, second) = truncate_encodings(first, second, &limit).map_err(refused)?;
    let whole = tokenizer.post_process(without_overflow(first), second.map(without_overflow), true);
    let whole = whole.map_err(refused)?;
    if whole.is_empty() {
        return Err(InputError::Empty);
    }
    let types = whole.get_type_ids().iter();
    let first_segment = types.take_while(|id| **id == 0 || !spec.has_segments).count();
    Ok(InputTokens {
        ids: whole.get_ids().to_vec(),
        first_segment: first_segment as u32,
        is_cut: tokens > max as usize,
    })
}

/// Drops the pieces that were cut off: the post-processor would combine each with each of the other text.
fn without_overflow(mut encoding: Encoding) -> Encoding {
    encoding.take_overflowing();
    encoding
}
