//! A small model that drafts tokens for a large one.
//!
//! It reads only the first and the latest tokens of a text, so that its memory and each pause are bounded whatever the
//! context. Its rows hold known tokens only: keys, values and states of drafts stay outside. It skips images.

mod loading;
#[cfg(test)]
mod tests;

use mlx_rs::Array;
use mlx_rs::error::Exception;
use pomona_common::vision::is_image_id;
use pomona_sched::{KvOp, KvSlot, RowCost, SequenceId, SlabId};

use crate::kv::KvSlabs;
use crate::kv::state_write::Overlay;
use crate::models::decoder::Decoder;
use crate::pass::Feed;
use crate::runtime::timeline;
pub(crate) use loading::DraftLoading;

/// Sequences that have a row at once. Their memory is reserved with the weights.
pub(crate) const MAX_SEQUENCES: usize = 2;
/// Tokens of a row. A full one begins again.
const CONTEXT_TOKENS: u32 = 2048;
/// Most tokens that are read at once, and those with which a row begins.
const MAX_CATCH_UP_TOKENS: u32 = 256;
/// Tokens at the start of a text that stay: attention degrades without them (Xiao et al., "Efficient Streaming Language
/// Models with Attention Sinks", 2023).
const SINK_TOKENS: u32 = 4;
/// Most tokens that are read together with the first draft: those of one step.
const MAX_STEP_TOKENS: u32 = 8;

/// The known tokens of a sequence.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Text<'a> {
    pub(crate) id: SequenceId,
    pub(crate) prompt: &'a [u32],
    pub(crate) answer: &'a [u32],
}

impl Text<'_> {
    fn len(self) -> u32 {
        (self.prompt.len() + self.answer.len()) as u32
    }

    fn without_images(self) -> impl DoubleEndedIterator<Item = u32> {
        let all = self.prompt.iter().chain(self.answer).copied();
        all.filter(|token| !is_image_id(*token))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Row {
    id: SequenceId,
    /// Tokens of the text that are left out: those of images, and some after the first ones.
    skipped: u32,
    /// Tokens that it holds.
    len: u32,
}

impl Row {
    fn slot(self) -> KvSlot {
        KvSlot { slab: SlabId::Own(self.id), capacity: CONTEXT_TOKENS, row: 0 }
    }

    /// Number of the text's tokens that it has not read.
    fn backlog(self, text: Text<'_>) -> u32 {
        text.len() - self.skipped - self.len
    }

    fn can_follow(self, text: Text<'_>, depth: u32) -> bool {
        let backlog = self.backlog(text);
        (1..=MAX_CATCH_UP_TOKENS).contains(&backlog) && self.len + backlog + depth <= CONTEXT_TOKENS
    }
}

#[derive(Debug)]
pub(crate) struct DraftModel {
    pub(crate) decoder: Decoder,
    pub(crate) kv: KvSlabs,
    /// The least recently used first.
    pub(crate) rows: Vec<Row>,
}

/// Bytes of all rows, and of the drafts' states.
fn kv_bytes(cost: RowCost) -> u64 {
    MAX_SEQUENCES as u64 * cost.of(CONTEXT_TOKENS.into()) + cost.state
}

impl DraftModel {
    fn new(decoder: Decoder) -> Self {
        Self { kv: decoder.new_slabs(), decoder, rows: Vec::new() }
    }

    /// Most bytes that its KV cache takes.
    pub(crate) fn kv_bytes(&self) -> u64 {
        kv_bytes(self.kv.cost())
    }

    /// Prepares a row for [`DraftModel::draft`], which then takes the same time after any gap.
    pub(crate) fn catch_up(&mut self, text: Text<'_>, depth: u32) -> Result<Row, Exception> {
        let known = self.rows.extract_if(.., |row| row.id == text.id).last();
        let mut row = match known.filter(|row| row.can_follow(text, depth)) {
            Some(row) => row,
            None => self.new_row(text)?,
        };
        if row.backlog(text) > MAX_STEP_TOKENS {
            let count = row.backlog(text) - 1;
            self.feed(row.slot(), row.len, self.unread(row, text, count), false)?;
            timeline::wait(self.kv.arrays_of(row.slot().slab))?;
            row.len += count;
        }
        self.rows.push(row);
        Ok(row)
    }

    /// Drafts `depth` tokens, at least one. `sample` picks a token `[1]` from logits `[1, vocab]` and the earlier drafts.
    pub(crate) fn draft(
        &mut self,
        text: Text<'_>,
        depth: u32,
        mut sample: impl FnMut(&Array, &[Array]) -> Result<Array, Exception>,
    ) -> Result<Vec<Array>, Exception> {
        let row = self.catch_up(text, depth)?;
        let (slot, known) = (row.slot(), row.len + row.backlog(text));
        let missing = || Exception::custom("a draft without logits");
        let logits = self.feed(slot, row.len, self.unread(row, text, row.backlog(text)), true)?;
        let mut drafts = vec![sample(&logits.ok_or_else(missing)?, &[])?];
        if let Some(row) = self.rows.last_mut() {
            row.len = known;
        }
        let (decoder, mut overlay) = (&self.decoder, Some(Overlay::new()));
        for nth in 0..depth - 1 {
            let mut pass = decoder.begin_draft(slot, 0..known, known + nth, 0, &drafts[nth as usize])?;
            pass.overlay = overlay;
            decoder.advance(&mut pass, &mut self.kv, decoder.layer_count())?;
            drafts.push(sample(&decoder.logits(&pass)?.ok_or_else(missing)?, &drafts)?);
            overlay = pass.overlay;
        }
        Ok(drafts)
    }

    /// An empty row, in place of the text's earlier one or of the least recently used.
    fn new_row(&mut self, text: Text<'_>) -> Result<Row, Exception> {
        let resize = |id: SequenceId, rows: u32| KvOp::Resize {
            slab: SlabId::Own(id),
            rows,
            capacity: CONTEXT_TOKENS,
        };
        if self.rows.len() >= MAX_SEQUENCES {
            self.kv.apply(resize(self.rows.remove(0).id, 0))?;
        }
        self.kv.apply(resize(text.id, 0))?;
        self.kv.apply(resize(text.id, 1))?;
        let kept = text.without_images().take(MAX_CATCH_UP_TOKENS as usize).count();
        Ok(Row { id: text.id, skipped: text.len() - kept as u32, len: 0 })
    }

    /// The next `count` tokens of a row.
    fn unread(&self, row: Row, text: Text<'_>, count: u32) -> Vec<u32> {
        let first = text.without_images().take(SINK_TOKENS as usize);
        let mut tokens: Vec<u32> = first.skip(row.len as usize).collect();
        let latest = (row.backlog(text) as usize).saturating_sub(tokens.len());
        let latest: Vec<u32> = text.without_images().rev().take(latest).collect();
        tokens.extend(latest.into_iter().rev());
        // The large model may have a few more tokens.
        let last_token = self.decoder.config.vocab_size - 1;
        let next = tokens.into_iter().take(count as usize);
        next.map(|token| token.min(last_token)).collect()
    }

    /// Starts a pass on the device.
    fn feed(
        &mut self,
        slot: KvSlot,
        start: u32,
        tokens: Vec<u32>,
        wants_logits: bool,
    ) -> Result<Option<Array>, Exception> {
        let feed = Feed { slot, start, tokens, wants_logits };
        let logits = self.decoder.step(vec![feed], &mut self.kv)?;
        timeline::submit(self.kv.arrays_of(slot.slab).chain(&logits))?;
        Ok(logits)
    }
}
