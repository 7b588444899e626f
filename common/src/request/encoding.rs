//! Requests to embedding and reranking models, and their vectors. They travel as a
//! [`Request`](crate::Request), so placement, keys, usage and failover apply to them as well.

use serde::{Deserialize, Serialize};

use crate::failure::{Failure, InvalidCode};
use crate::limits;

/// Division of a generation's prompt into independent inputs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Encoding {
    pub inputs: Vec<EncoderInput>,
}

/// One text, or one pair of query and document.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct EncoderInput {
    pub tokens: u32,
    /// Tokens with type id 0; the rest has type id 1. Equal to `tokens` unless the input is a pair. For a reranker
    /// that answers `yes` or `no`, the tokens before its prompt's suffix.
    pub first_segment: u32,
}

impl EncoderInput {
    /// An input that is no pair.
    pub const fn single(tokens: u32) -> Self {
        Self { tokens, first_segment: tokens }
    }
}

impl Encoding {
    /// Tokens of the longest input, which has to fit the model's context.
    pub fn longest(&self) -> u32 {
        self.inputs.iter().map(|input| input.tokens).max().unwrap_or(0)
    }

    /// Each input with its tokens. Ends early on a prompt that fails [`Self::check`].
    pub fn split<'a>(&'a self, prompt: &'a [u32]) -> impl Iterator<Item = (EncoderInput, &'a [u32])> {
        self.inputs.iter().scan(prompt, |rest, input| {
            let (tokens, after) = rest.split_at_checked(input.tokens as usize)?;
            *rest = after;
            Some((*input, tokens))
        })
    }

    /// Checks a peer's encoding against its prompt.
    ///
    /// # Errors
    /// It has no inputs or too many, one is malformed, or their lengths do not add up.
    pub fn check(&self, prompt_tokens: usize) -> Result<(), Failure> {
        let (count, most) = (self.inputs.len(), limits::ENCODING_INPUTS);
        let is_malformed = |input: &EncoderInput| input.tokens == 0 || input.first_segment > input.tokens;
        let sum: u64 = self.inputs.iter().map(|input| u64::from(input.tokens)).sum();
        let message = if !(1..=most).contains(&count) {
            format!("an encoding has 1 to {most} inputs, not {count}")
        } else if let Some(index) = self.inputs.iter().position(is_malformed) {
            format!("input {index} is empty, or shorter than its first segment")
        } else if sum != prompt_tokens as u64 {
            format!("the inputs have {sum} tokens, but the prompt has {prompt_tokens}")
        } else {
            return Ok(());
        };
        Err(Failure::invalid("input", InvalidCode::InvalidValue, message))
    }
}

/// Result of an [`Encoding`]: one row for each input, in order.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Vectors {
    /// Values of a row. A reranker has one, its raw logit.
    pub width: u32,
    pub values: Vec<f32>,
}

impl Vectors {
    pub fn rows(&self) -> impl Iterator<Item = &[f32]> {
        self.values.chunks_exact(self.width.max(1) as usize)
    }

    /// Whether there is one row of a possible width for each input, and every value is finite.
    pub fn is_valid_for(&self, encoding: &Encoding) -> bool {
        (1..=limits::VECTOR_WIDTH).contains(&self.width)
            && self.values.len() == encoding.inputs.len() * self.width as usize
            && self.values.iter().all(|value| value.is_finite())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encoding(lengths: &[u32]) -> Encoding {
        Encoding { inputs: lengths.iter().copied().map(EncoderInput::single).collect() }
    }

    #[test]
    fn inputs_divide_the_prompt_exactly() {
        let two = encoding(&[1, 2]);
        assert_eq!(two.check(3), Ok(()));
        let tokens: Vec<_> = two.split(&[7, 8, 9]).map(|(_, tokens)| tokens.to_vec()).collect();
        assert_eq!(tokens, [vec![7], vec![8, 9]]);
        assert_eq!(two.split(&[7, 8]).count(), 1);
        let overlong_segment = Encoding { inputs: vec![EncoderInput { tokens: 2, first_segment: 3 }] };
        let too_many = limits::ENCODING_INPUTS + 1;
        for (bad, prompt_tokens) in [
            (two.clone(), 2),
            (two, 4),
            (encoding(&[]), 0),
            (encoding(&[0, 1]), 1),
            (encoding(&[u32::MAX, 2]), 1),
            (encoding(&vec![1; too_many]), too_many),
            (overlong_segment, 2),
        ] {
            assert!(bad.check(prompt_tokens).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn vectors_need_one_finite_row_for_each_input() {
        let too_wide = limits::VECTOR_WIDTH + 1;
        for (width, values, is_valid) in [
            (2, vec![0.5; 4], true),
            (2, vec![0.5; 2], false),
            (2, vec![0.5; 5], false),
            (0, Vec::new(), false),
            (1, vec![0.5, f32::NAN], false),
            (1, vec![f32::INFINITY, 0.5], false),
            (too_wide, vec![0.5; 2 * too_wide as usize], false),
        ] {
            let vectors = Vectors { width, values };
            assert_eq!(vectors.is_valid_for(&encoding(&[1, 2])), is_valid, "{width}");
        }
    }
}
