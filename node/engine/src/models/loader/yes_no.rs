//! The two rows of the head that Qwen3's reranker needs.

use mlx_rs::{Array, Dtype};

use super::{LoadError, Source, shape_error};
use crate::blocks::Embedding;
use crate::blocks::linear::Weight;
use crate::blocks::pooling;

/// Where a reranker has the rows of `yes` and `no`.
#[derive(Debug, Clone, Copy)]
pub(super) struct YesNo {
    pub(super) tokens: [u32; 2],
    pub(super) is_tied: bool,
}

impl Source {
    /// Returns the row of `yes` less that of `no`, in f32: logits in 16 bits would give many documents the same score.
    pub(super) fn yes_no_direction(&mut self, embedding: &Embedding) -> Result<Option<Vec<f32>>, LoadError> {
        let Some(YesNo { tokens, is_tied }) = self.yes_no else {
            return Ok(None);
        };
        let tokens = Array::from_slice(&tokens, &[2]);
        let rows = if is_tied { embedding.weight.take_rows(&tokens)? } else { self.rows_of_head(&tokens)? };
        if !self.reads {
            return Ok(None);
        }
        let rows = pooling::read(&rows.dense(Dtype::Float32)?)?;
        let (yes, no) = rows.split_at(rows.len() / 2);
        Ok(Some(yes.iter().zip(no).map(|(yes, no)| yes - no).collect()))
    }

    /// Takes the rows first, since a CPU would dequantise the whole head.
    fn rows_of_head(&mut self, tokens: &Array) -> Result<Weight, LoadError> {
        let vocab = self.config.vocab_size as i32;
        for name in ["lm_head.weight", "lm_head.scales", "lm_head.biases"] {
            let Some(tensor) = self.tensors.get_mut(name) else {
                continue;
            };
            if tensor.shape().first() != Some(&vocab) {
                return Err(shape_error(name, tensor.shape(), &[vocab, self.config.hidden_size as i32]));
            }
            *tensor = tensor.take_axis(tokens, 0)?;
        }
        self.weight("lm_head", 2, self.config.hidden_size)
    }
}
