//! Bidirectional encoders, for embeddings and as rerankers: BERT and its descendants, and EmbeddingGemma.
//!
//! The tokens of all inputs of a pass are packed without padding.

pub(crate) mod attention;
pub(crate) mod device;
pub(crate) mod head;
pub(crate) mod layer;

use mlx_rs::Array;
use mlx_rs::error::Exception;
use pomona_common::EncoderInput;
use pomona_store::EncoderConfig;

use crate::blocks::pooling;
use crate::blocks::{Embedding, Rope};
use crate::runtime::backend::Backend;
use device::Inputs;
use head::HeadStep;
use layer::{Layer, Norm, normalize};

/// Multiplications with weights in one layer of a pass, on a CPU and on a GPU: about a slice of time.
const LAYER_MULTIPLICATIONS: [usize; 2] = [1_000_000_000, 30_000_000_000];
/// Products gain nothing from more rows, and activations would take more memory.
const MAX_PASS_TOKENS: usize = 4096;

/// Weights of a model, ready to run.
#[derive(Debug)]
pub(crate) struct Encoder {
    pub(crate) config: EncoderConfig,
    pub(crate) backend: Backend,
    pub(crate) embeddings: Embeddings,
    pub(crate) layers: Vec<Layer>,
    /// Empty with learned positions.
    pub(crate) ropes: Vec<Rope>,
    pub(crate) final_norm: Option<Norm>,
    pub(crate) head: Vec<HeadStep>,
}

#[derive(Debug)]
pub(crate) struct Embeddings {
    pub(crate) words: Embedding,
    /// Factor of the words' embeddings.
    pub(crate) scale: Option<f32>,
    /// With the position of an input's first token.
    pub(crate) positions: Option<(Embedding, u32)>,
    pub(crate) segments: Option<Embedding>,
    pub(crate) norm: Option<Norm>,
}

/// Some inputs on their way through the layers; it may rest between two of them.
#[derive(Debug)]
pub(crate) struct EncoderPass {
    /// Tokens of each input.
    lengths: Vec<usize>,
    /// Activations `[tokens, hidden]` before `layer`.
    x: Array,
    inputs: Inputs,
    layer: usize,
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
        let x = self.embeddings.lookup(inputs)?;
        let x = normalize(&x, self.embeddings.norm.as_ref())?;
        let lengths: Vec<usize> = inputs.iter().map(|(_, tokens)| tokens.len()).collect();
        let inputs = Inputs::new(&lengths, &self.ropes, &self.backend)?;
        Ok(EncoderPass { lengths, x, inputs, layer: 0 })
    }

    pub(crate) fn layers_left(&self, pass: &EncoderPass) -> usize {
        self.layers.len() - pass.layer
    }

    /// Computes the next `layers` layers, and waits for them.
    pub(crate) fn advance(&self, pass: &mut EncoderPass, layers: usize) -> Result<(), Exception> {
        for layer in self.layers.iter().skip(pass.layer).take(layers) {
            pass.x = device::apply(layer, &pass.x, &pass.inputs, &self.ropes, &self.backend)?;
            pass.layer += 1;
        }
        pass.x.eval()
    }

    /// The vector or logit of each input, after the last layer.
    pub(crate) fn finish(&self, pass: EncoderPass) -> Result<Vec<Vec<f32>>, Exception> {
        let states = pooling::read(&normalize(&pass.x, self.final_norm.as_ref())?)?;
        let hidden = self.hidden();
        let own_states = pass.lengths.iter().scan(&states[..], |rest, len| {
            let (own, others) = rest.split_at(len * hidden);
            *rest = others;
            Some(own)
        });
        if self.head.is_empty() {
            return Ok(own_states.map(|own| pooling::pool(own, hidden, &self.config)).collect());
        }
        let mean = |own| pooling::mean(own, hidden, self.config.pooling);
        let pooled: Vec<f32> = own_states.flat_map(mean).collect();
        let pooled = Array::from_slice(&pooled, &[pass.lengths.len() as i32, hidden as i32]);
        let results = pooling::read(&head::apply(&self.head, &pooled, &self.backend)?)?;
        let width = self.config.spec.width as usize;
        // Pooling a single row only normalises it.
        let vectors = results.chunks_exact(width);
        Ok(vectors.map(|vector| pooling::pool(vector, width, &self.config)).collect())
    }
}

impl Embeddings {
    /// Gives `[tokens, hidden]`, before the norm.
    fn lookup(&self, inputs: &[(EncoderInput, &[u32])]) -> Result<Array, Exception> {
        let rows =
            |table: &Embedding, ids: Vec<u32>| table.lookup(&Array::from_slice(&ids, &[ids.len() as i32]));
        let words = inputs.iter().flat_map(|(_, tokens)| tokens.iter().copied());
        let mut x = rows(&self.words, words.collect())?;
        if let Some(scale) = self.scale {
            x = x.multiply(Array::from_f32(scale).as_dtype(x.dtype())?)?;
        }
        if let Some(table) = &self.segments {
            let has_two = table.weight.shape().0 > 1;
            let segments = inputs.iter().flat_map(|(input, _)| {
                (0..input.tokens).map(move |at| u32::from(has_two && at >= input.first_segment))
            });
            x = x.add(rows(table, segments.collect())?)?;
        }
        if let Some((table, first)) = &self.positions {
            let positions = inputs.iter().flat_map(|(_, tokens)| position_ids(tokens, *first));
            x = x.add(rows(table, positions.collect())?)?;
        }
        Ok(x)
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
