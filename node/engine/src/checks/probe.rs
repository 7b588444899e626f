//! Passes of the engine's own, over pseudo-random tokens in a row outside the KV cache: for trials and the canary.

use mlx_rs::error::Exception;
use pomona_sched::{KvOp, KvSlot, SlabId};

use crate::kv::KvSlabs;
use crate::models::decoder::Decoder;
use crate::pass::{Feed, Pass};
use crate::runtime::backend::Backend;
use crate::runtime::timeline;
use crate::sampler::draw::mix;

const SLAB: SlabId = SlabId::Own(0);

/// A model that computes with another back end, until this is dropped.
pub(crate) struct Probe<'a> {
    decoder: &'a mut Decoder,
    own: Backend,
}

impl Drop for Probe<'_> {
    fn drop(&mut self) {
        std::mem::swap(&mut self.decoder.backend, &mut self.own);
    }
}

impl<'a> Probe<'a> {
    pub(crate) fn new(decoder: &'a mut Decoder, backend: &Backend) -> Self {
        let own = std::mem::replace(&mut decoder.backend, backend.clone());
        Self { decoder, own }
    }

    pub(crate) fn decoder(&self) -> &Decoder {
        self.decoder
    }

    /// A row of zeros.
    pub(crate) fn new_row(decoder: &Decoder, capacity: u32) -> Result<KvSlabs, Exception> {
        let mut row = decoder.new_slabs();
        row.apply(KvOp::Resize { slab: SLAB, rows: 1, capacity })?;
        timeline::wait(row.arrays_of(SLAB))?;
        Ok(row)
    }

    /// A pass over pseudo-random tokens. If it `decodes`, those after the first are drafts.
    pub(crate) fn begin(
        &self,
        capacity: u32,
        start: u32,
        len: u32,
        decodes: bool,
    ) -> Result<Pass, Exception> {
        let vocab = u64::from(self.decoder.config.vocab_size);
        let token = |position: u32| (mix(u64::from(position) + 1) % vocab) as u32;
        let mut pass = self.decoder.begin(vec![Feed {
            slot: KvSlot { slab: SLAB, capacity, row: 0 },
            start,
            tokens: (start..start + len).map(token).collect(),
            wants_logits: decodes,
        }])?;
        pass.has_drafts = decodes && len > 1;
        Ok(pass)
    }

    /// Computes the next layers, and returns whether they were the last.
    pub(crate) fn run(&self, pass: &mut Pass, row: &mut KvSlabs, layers: usize) -> Result<bool, Exception> {
        let left = self.decoder.layers_left(pass);
        self.decoder.advance(pass, row, layers.min(left))?;
        let mut logits = None;
        if layers >= left {
            pass.commit(row)?;
            logits = self.decoder.logits(pass)?;
        }
        timeline::wait(pass.written(row).chain([pass.x()]).chain(&logits))?;
        Ok(layers >= left)
    }
}
