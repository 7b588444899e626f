//! Bidirectional encoders: BERT (Devlin et al., 2019) and XLM-RoBERTa, for embeddings and as rerankers.
//!
//! The tokens of all inputs of a pass are packed without padding. A GPU runs MLX's fused operations. A CPU calls BLAS
//! and loops of our own, since MLX evaluates GELU, softmax and norms there one number at a time.

pub(crate) mod device;
pub(crate) mod host;
pub(crate) mod kernels;
pub(crate) mod layer;

use mlx_rs::error::Exception;
use mlx_rs::ops::tanh;
use mlx_rs::{Array, Dtype};
use pomona_common::EncoderInput;
use pomona_store::{BertConfig, EncoderConfig};

use crate::backend::Backend;
use crate::blocks::{Embedding, Linear};
use crate::pooling;
use device::Groups;
use layer::{Layer, Norm};

/// Multiplications with weights in one layer of a pass, on a CPU and on a GPU: about a slice of time.
const LAYER_MULTIPLICATIONS: [usize; 2] = [1_000_000_000, 30_000_000_000];
/// Products gain nothing from more rows, and activations would take more memory.
const MAX_PASS_TOKENS: usize = 4096;

/// Weights of a model, ready to run.
#[derive(Debug)]
pub(crate) struct Encoder {
    pub(crate) config: EncoderConfig,
    pub(crate) bert: BertConfig,
    pub(crate) backend: Backend,
    pub(crate) embeddings: Embeddings,
    pub(crate) layers: Vec<Layer>,
    /// A reranker's layers before and after its tanh.
    pub(crate) head: Option<[Linear; 2]>,
}

#[derive(Debug)]
pub(crate) struct Embeddings {
    pub(crate) words: Embedding,
    pub(crate) positions: Embedding,
    pub(crate) segments: Embedding,
    pub(crate) norm: Norm,
}

/// Some inputs on their way through the layers; it may rest between two of them.
#[derive(Debug)]
pub(crate) struct EncoderPass {
    /// Tokens of each input.
    lengths: Vec<usize>,
    /// Activations `[tokens, hidden]` before `layer`.
    x: Activations,
    layer: usize,
}

#[derive(Debug)]
enum Activations {
    Host(Vec<f32>),
    Device(Array, Groups),
}

impl EncoderPass {
    pub(crate) fn tokens(&self) -> usize {
        self.lengths.iter().sum()
    }
}

impl Encoder {
    pub(crate) fn vocab(&self) -> u32 {
        self.embeddings.words.weight.shape().0 as u32
    }

    fn hidden(&self) -> usize {
        self.embeddings.words.weight.shape().1 as usize
    }

    /// Tokens up to which a pass is worth filling. A longer input is a pass of its own.
    pub(crate) fn pass_tokens(&self) -> usize {
        let weights = self.layers.first().map_or(1, Layer::weight_count);
        (LAYER_MULTIPLICATIONS[usize::from(self.backend.is_gpu())] / weights).min(MAX_PASS_TOKENS)
    }

    /// Starts a pass over at least one input. Tokens and lengths have to be within the model's bounds.
    pub(crate) fn begin(&self, inputs: &[(EncoderInput, &[u32])]) -> Result<EncoderPass, Exception> {
        let (mut words, mut positions, mut segments) = (Vec::new(), Vec::new(), Vec::new());
        let has_segments = self.bert.type_vocab_size > 1;
        for (input, tokens) in inputs {
            words.extend_from_slice(tokens);
            positions.extend(position_ids(tokens, self.bert.first_position));
            segments.extend((0..input.tokens).map(|at| u32::from(has_segments && at >= input.first_segment)));
        }
        let lookup =
            |table: &Embedding, ids: &[u32]| table.lookup(&Array::from_slice(ids, &[ids.len() as i32]));
        let tables = &self.embeddings;
        let x = lookup(&tables.words, &words)?
            .add(lookup(&tables.segments, &segments)?)?
            .add(lookup(&tables.positions, &positions)?)?;
        let lengths: Vec<usize> = inputs.iter().map(|(_, tokens)| tokens.len()).collect();
        let x = if self.backend.is_gpu() || self.backend.dtype != Dtype::Float32 {
            let groups = Groups::new(&lengths, self.backend.dtype)?;
            Activations::Device(device::normalize(&x, &tables.norm)?, groups)
        } else {
            let mut x = pooling::read(&x)?;
            host::normalize(&mut x, &tables.norm)?;
            Activations::Host(x)
        };
        Ok(EncoderPass { lengths, x, layer: 0 })
    }

    pub(crate) fn layers_left(&self, pass: &EncoderPass) -> usize {
        self.layers.len() - pass.layer
    }

    /// Computes the next `layers` layers, and waits for them.
    pub(crate) fn advance(&self, pass: &mut EncoderPass, layers: usize) -> Result<(), Exception> {
        for layer in self.layers.iter().skip(pass.layer).take(layers) {
            match &mut pass.x {
                Activations::Host(x) => host::apply(layer, x, &pass.lengths)?,
                Activations::Device(x, groups) => *x = device::apply(layer, x, groups, &self.backend)?,
            }
            pass.layer += 1;
        }
        match &pass.x {
            Activations::Host(_) => Ok(()),
            Activations::Device(x, _) => x.eval(),
        }
    }

    /// The vector or logit of each input, after the last layer.
    pub(crate) fn finish(&self, pass: EncoderPass) -> Result<Vec<Vec<f32>>, Exception> {
        let states = match pass.x {
            Activations::Host(x) => x,
            Activations::Device(x, _) => pooling::read(&x)?,
        };
        let (hidden, mut first) = (self.hidden(), 0_usize);
        let mut pooled = Vec::with_capacity(pass.lengths.len());
        for len in &pass.lengths {
            let own = &states[first * hidden..(first + len) * hidden];
            pooled.push(pooling::pool(own, hidden, &self.config));
            first += len;
        }
        let Some([dense, classifier]) = &self.head else {
            return Ok(pooled);
        };
        let pooled = Array::from_slice(&pooled.concat(), &[pooled.len() as i32, hidden as i32]);
        let activated = tanh(dense.apply(&pooled.as_dtype(self.backend.dtype)?, &self.backend)?)?;
        let logits = pooling::read(&classifier.apply(&activated, &self.backend)?)?;
        Ok(logits.into_iter().map(|logit| vec![logit]).collect())
    }
}

/// Rows of the position table. RoBERTa counts from after the id of its padding token, and skips that token.
fn position_ids(tokens: &[u32], first: u32) -> impl Iterator<Item = u32> {
    tokens.iter().scan(first, move |next, token| {
        if token + 1 == first {
            return Some(*token);
        }
        *next += 1;
        Some(*next - 1)
    })
}
