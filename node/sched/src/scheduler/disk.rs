//! Plans *saves* of cached KV to disk, finds KV that other nodes can fetch, and tracks *restores*, which load a
//! prompt's prefix from disk or from another node.
//!
//! A saved prefix consists of fixed-size KV *blocks* and a *tail*: the KV after the last full block, plus a snapshot of
//! the model's recurrent states and sliding windows. Writing a tail may be *deferred*, because the conversation's next
//! request would replace it. A *row* is the contiguous KV buffer of one sequence.

mod deferred;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::time::Duration;

use pomona_common::{CacheScope, Class, ModelName, limits};

use super::Scheduler;
use crate::kv_cache::{KvSource, RowSize, SavePlan};
use crate::sequence::{Phase, Sequence, SequenceId};
use deferred::Deferred;

/// Maximum time that a prompt waits for disk saves before it evicts unsaved KV. Enough to write 7 GB at an eighth of an
/// SSD's speed.
const MAX_SAVE_WAIT: Duration = Duration::from_mins(1);
/// If disk saves make no progress for this long, waiting prompts may evict KV that is not saved yet.
const MAX_SAVE_STALL: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Default)]
pub(crate) struct Saves {
    is_enabled: bool,
    /// Saves that the engine has not yet taken with `take_saves`. Bounded by the number of running sequences, plus the
    /// deferred saves that have become due.
    plans: Vec<SavePlan>,
    /// For each conversation, the latest save whose tails may not be on disk yet. Oldest first.
    deferred: Vec<Deferred>,
    /// Whether a deferred save has been queued for writing and may still be in progress.
    has_released: bool,
    /// Models whose KV was dropped since the last call of `take_dropped_models`.
    dropped_models: BTreeSet<ModelName>,
    /// Time until which prompts wait rather than evict cached KV; `None` while no save is pending.
    no_eviction_until: Option<Duration>,
    /// Whether the last admission pass held back a prompt until saves finish.
    are_awaited: bool,
    /// Time at which a prompt first had to wait for the pending saves.
    awaited_since: Option<Duration>,
}

impl Saves {
    pub(crate) fn set_awaited(&mut self, are_awaited: bool, now: Duration) {
        self.are_awaited = are_awaited;
        self.awaited_since = self.awaited_since.or(are_awaited.then_some(now));
    }

    /// Cancels the saves of a model whose KV was dropped.
    pub(super) fn remove_model(&mut self, model: &ModelName) {
        self.plans.retain(|plan| plan.model != *model);
        self.deferred.retain(|one| one.plan.model != *model);
        self.dropped_models.extend(self.is_enabled.then(|| model.clone()));
    }

    fn push(&mut self, plan: SavePlan, now: Duration) {
        self.plans.push(plan);
        self.no_eviction_until.get_or_insert(now + MAX_SAVE_STALL);
    }
}

/// The answer does not count, since a model's reasoning makes no chat more likely to be continued.
fn is_short_first_turn(sequence: &Sequence) -> bool {
    sequence.caching.is_first_turn && sequence.prompt_len < limits::ONE_OFF_SAVED_TOKENS
}

/// Whether a sequence is an editor's inline code completion. Each keystroke sends a new prompt, which differs from the
/// previous one after the cursor, so the KV is not worth saving.
fn is_inline_completion(sequence: &Sequence) -> bool {
    sequence.class == Class::Interactive && !sequence.is_unmarked && sequence.caching.boundaries.is_empty()
}

fn is_saved(sequence: &Sequence) -> bool {
    sequence.class != Class::Batch && !is_inline_completion(sequence) && !sequence.caching.stays_off_disk
}

impl Scheduler {
    /// Enables saving KV to disk. The engine must then collect the planned saves with [`Scheduler::take_saves`].
    pub fn enable_saves(&mut self) {
        self.saves.is_enabled = true;
    }

    /// Plans the disk save of a sequence whose KV has just entered the prefix cache.
    pub(super) fn plan_save(&mut self, id: SequenceId) {
        let sequence = self.sequences.get(&id).filter(|_| self.saves.is_enabled);
        let Some(sequence) = sequence.filter(|one| is_saved(one) && !is_short_first_turn(one)) else {
            return;
        };
        let turn = sequence.caching.prompt(&sequence.model, &sequence.tokens);
        if let Some(plan) = self.cache.plan_save(turn, sequence.prompt_len) {
            self.saves.deferred.retain(|one| !one.plan.is_continued_by(turn));
            self.saves.push(plan.clone(), self.now);
            self.saves.defer(plan, self.now);
        }
    }

    /// Takes the saves that were planned since the last call.
    pub fn take_saves(&mut self) -> Vec<SavePlan> {
        std::mem::take(&mut self.saves.plans)
    }

    /// Takes the models whose KV was dropped since the last call. The engine must abort their saves.
    pub fn take_dropped_models(&mut self) -> BTreeSet<ModelName> {
        std::mem::take(&mut self.saves.dropped_models)
    }

    /// Whether any save is deferred, or not yet collected by the engine.
    pub fn has_saves(&self) -> bool {
        !self.saves.plans.is_empty() || !self.saves.deferred.is_empty()
    }

    /// Records that a save has made progress, which restarts the `MAX_SAVE_STALL` timeout of waiting prompts.
    pub fn note_save_progress(&mut self, now: Duration) {
        self.saves.no_eviction_until = Some(now + MAX_SAVE_STALL);
    }

    /// Whether a prompt's admission is waiting for saves to finish.
    pub fn are_saves_awaited(&self) -> bool {
        self.saves.are_awaited
    }

    /// Records that all pending saves are done with the KV in memory, so that it may be evicted. Returns whether any
    /// save was pending, in which case a waiting prompt may now be admissible.
    pub fn note_saved(&mut self) -> bool {
        self.saves.awaited_since = None;
        self.saves.has_released = false;
        self.saves.no_eviction_until.take().is_some()
    }

    /// Records that all blocks and tails of `plan` are on disk.
    pub fn note_on_disk(&mut self, plan: &SavePlan) {
        self.cache.note_on_disk(plan);
    }

    /// Bytes of cached KV that is also on disk, so that evicting it costs only a later read.
    pub fn kv_on_disk(&self) -> u64 {
        self.cache.bytes_on_disk()
    }

    /// Evicts only KV that is also on disk, until `bytes` of the KV budget are free.
    pub fn evict_on_disk(&mut self, bytes: u64) {
        self.cache.evict_on_disk(bytes, self.now);
    }

    /// Length of the longest prefix of `tokens` whose KV another engine could fetch from this one's memory.
    pub fn exportable(&self, model: &ModelName, scope: CacheScope, tokens: &[u32]) -> u32 {
        self.cache.exportable(model, scope, tokens)
    }

    /// Locates the cached KV of `tokens` in memory. If `is_tail` is set, the recurrent states and sliding windows after
    /// the last token are required too. `None` if the data has been evicted.
    pub fn kv_source(
        &self,
        model: &ModelName,
        scope: CacheScope,
        tokens: &[u32],
        is_tail: bool,
    ) -> Option<KvSource> {
        self.cache.source(model, scope, tokens, is_tail)
    }

    /// Whether a sequence has to wait, because its admission would evict KV that is not saved yet.
    pub(crate) fn waits_for_saves(&self, id: SequenceId, size: RowSize) -> bool {
        let sequence = &self.sequences[&id];
        let prompt = sequence.caching.prompt(&sequence.model, &sequence.tokens);
        let displaces =
            || self.saves.no_eviction_until.is_some() && self.cache.displaces_rows(prompt, size, self.now);
        let trims = || self.has_unsaved_tails(prompt) && self.cache.may_trim_rows(prompt, size, self.now);
        self.saves.no_eviction_until.is_none_or(|until| self.now < until)
            && self.now < self.saves.awaited_since.unwrap_or(self.now) + MAX_SAVE_WAIT
            && !is_inline_completion(sequence)
            && (displaces() || trims())
    }

    /// The tokens of an admitted sequence whose KV may be restored. The last token is excluded, since it must be
    /// computed to get logits.
    pub fn restorable(&self, id: SequenceId) -> Option<&[u32]> {
        let sequence = self.sequences.get(&id)?;
        let reads_cache = !sequence.caching.computes_whole_prompt && !sequence.caching.is_one_off();
        let end = self.resumable(id, sequence.known().checked_sub(1)?);
        reads_cache.then_some(&sequence.tokens[..end as usize])
    }

    /// Token positions at the ends of chat messages where the sequence's prefill plans to checkpoint the recurrent
    /// states, so that later requests of the conversation can resume there.
    pub fn boundary_cuts(&self, id: SequenceId) -> Vec<u32> {
        let cuts = self.sequences.get(&id).into_iter().flat_map(|sequence| &sequence.cuts);
        cuts.filter(|cut| cut.is_boundary()).map(|cut| cut.position).collect()
    }

    /// Keeps a newly admitted sequence out of steps while the engine restores its KV.
    pub fn begin_restore(&mut self, id: SequenceId) {
        if let Some(sequence) = self.sequences.get_mut(&id) {
            sequence.is_restoring = sequence.prefilled().is_some();
        }
    }

    /// Whether a sequence's KV is still being restored. Ending or preempting the sequence cancels the restore.
    pub fn is_restoring(&self, id: SequenceId) -> bool {
        self.sequences.get(&id).is_some_and(|sequence| sequence.is_restoring)
    }

    /// Records that the engine is writing a tail into a sequence's KV row, which invalidates the row's recurrent states
    /// and sliding windows. Call [`Self::advance_restore`] before [`Self::end_restore`], unless the sequence releases
    /// the row.
    pub fn begin_tail(&mut self, id: SequenceId) {
        if let Some(row) = self.sequences.get(&id).and_then(|sequence| sequence.row) {
            self.cache.invalidate_states(row);
        }
    }

    /// Ends a restore, so that the sequence prefills the rest of its tokens.
    pub fn end_restore(&mut self, id: SequenceId) {
        if let Some(sequence) = self.sequences.get_mut(&id) {
            sequence.is_restoring = false;
        }
    }

    /// Records that a sequence's KV is restored up to `position`. The position must not split an image; see
    /// [`Self::resumable`].
    pub fn advance_restore(&mut self, id: SequenceId, position: u32) {
        let Some(sequence) = self.sequences.get_mut(&id).filter(|one| one.is_restoring) else {
            return;
        };
        let has_gained = sequence.prefilled().is_some_and(|done| done < position);
        let Some(row) = sequence.row.filter(|_| has_gained) else {
            return;
        };
        sequence.phase = Phase::Prefill { done: position };
        sequence.keeps_row = true;
        self.cache.note_restored(row, &sequence.tokens[..position as usize]);
        if let Some(cut) = sequence.cuts.iter().find(|cut| cut.position == position) {
            self.cache.save_checkpoint(row, *cut, self.now);
        }
    }
}
