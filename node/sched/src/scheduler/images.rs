//! Schedules the vision encoder (*vision tower*): tracks the images that prompts wait for, gives the tower time slices
//! between forward passes, and reserves its memory from the KV budget.

#[cfg(test)]
mod tests;

use std::ops::Range;

use pomona_common::Class;

use super::{Refusal, Scheduler, admission};
use crate::image_span::end_before;
use crate::kv_cache::Usage;
use crate::sequence::{RESERVE_AHEAD_TOKENS, SequenceId};

/// The images of a running sequence that are not prefilled yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PendingImages {
    pub id: SequenceId,
    pub class: Class,
    /// Number of tokens that are already prefilled.
    pub prefilled: u32,
    /// Indexes into the prompt's images.
    pub images: Range<usize>,
}

impl Scheduler {
    /// Lists the running sequences that have images left to prefill. Skips paused priority classes. Also skips
    /// sequences whose KV is being loaded from disk or from another node, since that KV may already cover their images.
    pub fn pending_images(&self) -> Vec<PendingImages> {
        let mut pending = Vec::new();
        for (id, sequence) in self.running().filter(|(_, one)| !one.is_restoring) {
            let Some(prefilled) = sequence.prefilled() else {
                continue;
            };
            let all = &sequence.caching.images;
            let images = all.partition_point(|image| image.end <= prefilled)..all.len();
            if !images.is_empty() && !self.knobs.class(sequence.class).is_paused() {
                pending.push(PendingImages { id: *id, class: sequence.class, prefilled, images });
            }
        }
        pending
    }

    /// Allows a sequence to prefill up to the start of its first unencoded image, whose index is `first_missing`.
    pub fn set_ready_images(&mut self, id: SequenceId, first_missing: usize) {
        if let Some(sequence) = self.sequences.get_mut(&id) {
            sequence.ready_images = first_missing;
        }
    }

    /// Sets the sequence whose image the vision tower should encode next. The tower then gets [time
    /// slices](super::Decision::Encode) at the priority of that sequence's class.
    pub fn set_encoding(&mut self, id: Option<SequenceId>) {
        self.encoding = id;
    }

    /// The largest token position, at most `position`, from which a sequence's prefill can resume without splitting an
    /// image.
    pub fn resumable(&self, id: SequenceId, position: u32) -> u32 {
        let sequence = self.sequences.get(&id);
        sequence.map_or(position, |one| end_before(&one.caching.images, position))
    }

    /// Bytes of the KV budget that are reserved for the vision tower, the current image's activations and the encoded
    /// features.
    pub fn reserve(&self) -> u64 {
        self.cache.reserve()
    }

    /// Sets the bytes reserved for the vision tower, evicting cached KV if needed. Usable context lengths do not
    /// change.
    pub fn set_reserve(&mut self, bytes: u64) {
        self.cache.set_reserve(bytes, self.now);
    }

    /// Whether this many bytes can be reserved for the vision tower beside the KV of running sequences.
    pub fn can_reserve(&self, bytes: u64) -> bool {
        let usage: Usage = admission::running_sizes(self, |_, _| true).collect();
        self.cache.holds_beside(usage, bytes)
    }

    /// Releases a sequence's KV to the prefix cache and requeues the sequence, until its KV and `bytes` for the vision
    /// tower fit in memory together. If sequences held their KV while waiting, they could deadlock each other.
    ///
    /// # Errors
    /// The KV and the tower's memory can never fit together. The sequence is ended in that case.
    pub fn wait_for_reserve(&mut self, id: SequenceId, bytes: u64) -> Result<(), Refusal> {
        let Some(sequence) = self.sequences.get_mut(&id) else {
            return Ok(());
        };
        sequence.reserve = bytes;
        let (model, tokens) = (sequence.model.clone(), sequence.known());
        let size = admission::row_size(self, id, 0);
        if size.is_some_and(|size| self.cache.holds_beside([size].into_iter().collect(), 0)) {
            admission::readmit(self, id, true);
            return Ok(());
        }
        self.end(id);
        let longest = self.cache.longest_beside(&model, bytes);
        // Put a context length in the error that leaves room for output, so that the client can shorten its prompt to
        // that length and retry.
        let context = longest.saturating_sub(RESERVE_AHEAD_TOKENS).min(tokens);
        Err(Refusal::ContextExceeded { tokens, context })
    }

    /// The priority class of the sequence that would be admitted next if no memory were reserved for the vision tower.
    /// `None` if the reserved memory does not hold that sequence back.
    pub fn class_waiting_for_reserve(&self) -> Option<Class> {
        if self.reserve() == 0 {
            return None;
        }
        let id = admission::first_to_enter(self, 0)?;
        let is_kept_out = admission::first_to_enter(self, self.reserve()) != Some(id);
        is_kept_out.then(|| self.sequences[&id].class)
    }
}
