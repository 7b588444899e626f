//! The memory of a stage: the KV of its layers, and the activations that wait before and after them.

use std::ops::Range;

use mlx_rs::error::Exception;
use pomona_sched::{KvOp, KvSlot};

use crate::kv::KvSlabs;
use crate::models::decoder::Decoder;
use crate::pass::{Feed, Pass};

/// The caller bounds both buffers: the input by what it pushes, the output by the stage's limit in the scheduler.
#[derive(Debug)]
pub(crate) struct StageWork {
    /// Has one row, from the first step on.
    pub(crate) kv: KvSlabs,
    layers: Range<usize>,
    is_last: bool,
    tokens: u32,
    activation_bytes: usize,
    /// Tokens of the steps that have begun.
    fed: u32,
    /// Tokens of the steps that have ended.
    computed: u32,
    /// Activations from `fed` on.
    input: Vec<u8>,
    output: Vec<u8>,
}

impl StageWork {
    /// A stage over the first `tokens` of a prompt.
    pub(crate) fn new(decoder: &Decoder, layers: Range<usize>, tokens: u32) -> Self {
        Self {
            kv: decoder.stage_slabs(layers.clone()),
            is_last: layers.end == decoder.prefill_layers(),
            layers,
            tokens,
            activation_bytes: decoder.activation_bytes(),
            fed: 0,
            computed: 0,
            input: Vec::new(),
            output: Vec::new(),
        }
    }

    pub(crate) fn layers(&self) -> Range<usize> {
        self.layers.clone()
    }

    pub(crate) fn is_first(&self) -> bool {
        self.layers.start == 0
    }

    pub(crate) fn is_last(&self) -> bool {
        self.is_last
    }

    /// Length of the prompt up to its first image.
    pub(crate) fn tokens(&self) -> u32 {
        self.tokens
    }

    pub(crate) fn computed(&self) -> u32 {
        self.computed
    }

    /// Size of one token's activations.
    pub(crate) fn activation_bytes(&self) -> usize {
        self.activation_bytes
    }

    /// Appends activations of the previous stage, which may end within a token.
    pub(crate) fn push_input(&mut self, bytes: &[u8]) {
        self.input.extend_from_slice(bytes);
    }

    /// Position up to which it has its input.
    pub(crate) fn arrived(&self) -> u32 {
        if self.is_first() {
            return self.tokens();
        }
        let waiting = (self.input.len() / self.activation_bytes()) as u32;
        self.tokens().min(self.fed + waiting)
    }

    /// Takes the activations for the next stage that steps have computed since the last call.
    pub(crate) fn take_output(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.output)
    }

    /// Starts the pass over its next tokens.
    pub(super) fn begin_pass(&mut self, decoder: &Decoder, feed: Feed) -> Result<Pass, Exception> {
        let end = feed.start + feed.tokens.len() as u32;
        if feed.start != self.fed || end > self.arrived() {
            return Err(Exception::custom("a stage was fed tokens without their activations"));
        }
        if self.fed == 0 {
            // Not before, since the scheduler's evictions make room for it.
            let KvSlot { slab, capacity, .. } = feed.slot;
            let rows = 1;
            self.kv.apply(KvOp::Resize { slab, rows, capacity })?;
        }
        self.fed = end;
        if self.is_first() {
            return decoder.begin(vec![feed]);
        }
        let rest = self.input.split_off(feed.tokens.len() * self.activation_bytes);
        let input = std::mem::replace(&mut self.input, rest);
        decoder.begin_at(self.layers.start, feed, input)
    }

    /// Records the end of that pass, with its activations for the next stage.
    pub(super) fn end_pass(&mut self, output: &[u8]) {
        self.computed = self.fed;
        self.output.extend_from_slice(output);
    }
}
