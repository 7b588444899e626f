//! Passes over a range of layers, whose activations come and go as bytes: token after token, in the back end's type.

use std::ops::Range;

use mlx_rs::error::Exception;
use mlx_rs::{Array, Dtype};

use super::{Decoder, Layer, Mixer};
use crate::kv::KvSlabs;
use crate::layers::self_attention::Values;
use crate::pass::{Feed, Pass};
use crate::runtime::ops;

impl Decoder {
    /// Layers that a prefill computes. Later ones read the KV of others and write none, so only logits need them.
    pub(crate) fn prefill_layers(&self) -> usize {
        let shares_kv =
            |layer: &&Layer| matches!(&layer.mixer, Mixer::Attention(one) if one.values == Values::Shared);
        self.layers.len() - self.layers.iter().rev().take_while(shares_kv).count()
    }

    /// Layers that a pass still has to go through, for its logits or the last activations, or else for its KV.
    pub(crate) fn needed_layers(&self, pass: &Pass, needs_states: bool) -> usize {
        if needs_states || pass.wants_logits() {
            self.layers_left(pass)
        } else {
            self.prefill_layers().saturating_sub(pass.layer)
        }
    }

    /// Memory for the KV of some layers, without rows yet. An MTP head belongs to the last layer.
    pub(crate) fn stage_slabs(&self, layers: Range<usize>) -> KvSlabs {
        let end = if layers.end >= self.prefill_layers() { usize::MAX } else { layers.end };
        self.new_slabs().of_layers(layers.start..end)
    }

    /// Bytes of one token between two layers.
    pub(crate) fn activation_bytes(&self) -> usize {
        let number = if self.backend.dtype == Dtype::Float32 { 4 } else { 2 };
        number * self.config.residual_width() as usize
    }

    /// Starts a pass at a later layer, from the activations of the feed's tokens. Per-layer embeddings and the input of
    /// an MTP head still come from the tokens.
    pub(crate) fn begin_at(&self, layer: usize, feed: Feed, mut input: Vec<u8>) -> Result<Pass, Exception> {
        if input.len() != feed.tokens.len() * self.activation_bytes() {
            return Err(Exception::custom("a stage lacks the activations of its tokens"));
        }
        let mut pass = self.begin(vec![feed])?;
        // Zeros for the padding.
        input.resize(pass.tokens() * self.activation_bytes(), 0);
        let x = Array::from_slice(&input, &[input.len() as i32]).view_dtype(self.backend.dtype)?;
        pass.x = x.reshape(pass.x.shape())?;
        pass.layer = layer;
        Ok(pass)
    }

    /// The bytes of the activations of a pass over one feed, without its padding.
    pub(crate) fn activations(&self, pass: &Pass) -> Result<Array, Exception> {
        let tokens = pass.spans[0].len as i32;
        let x = ops::slice(&pass.x, &[0, 0], &[tokens, pass.x.dim(1)])?;
        x.as_dtype(self.backend.dtype)?.contiguous()?.view::<u8>()
    }
}
