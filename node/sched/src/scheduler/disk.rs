//! The scheduler's interface to the disk cache and other nodes: KV to export, and sequences that wait for their prefix.

mod deferred;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::time::Duration;

use pomona_common::{Class, ModelName};

use super::Scheduler;
use crate::kv_cache::{KvSource, RowSize, SavePlan};
use crate::sequence::{Phase, Sequence, SequenceId};
use deferred::Deferred;

/// Longest wait of a prompt for the save of rows that it would evict: 7 GB at an eighth of an SSD's speed.
const MAX_SAVE_WAIT: Duration = Duration::from_secs(60);
/// Time without progress after which no prompt waits for saves.
const MAX_SAVE_STALL: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Default)]
pub(crate) struct Saves {
    is_enabled: bool,
    /// Saves that the engine has not taken yet: at most one for each slot, and those that were deferred.
    plans: Vec<SavePlan>,
    /// The last turn of each conversation whose tails may not be on disk, the oldest first.
    deferred: Vec<Deferred>,
    /// Whether some saves under way were deferred ones.
    has_released: bool,
    /// Models that have lost their rows since the engine last asked.
    dropped_models: BTreeSet<ModelName>,
    /// Time until which cached rows are spared, while some are not saved yet.
    spared_until: Option<Duration>,
    /// Whether a prompt waited for them at the last admission.
    are_awaited: bool,
    /// When a prompt first waited for them.
    awaited_since: Option<Duration>,
}

impl Saves {
    pub(crate) fn set_awaited(&mut self, are_awaited: bool, now: Duration) {
        self.are_awaited = are_awaited;
        self.awaited_since = self.awaited_since.or(are_awaited.then_some(now));
    }

    /// Cancels the saves of a model whose rows are gone.
    pub(super) fn remove_model(&mut self, model: &ModelName) {
        self.plans.retain(|plan| plan.model != *model);
        self.deferred.retain(|one| one.plan.model != *model);
        self.dropped_models.extend(self.is_enabled.then(|| model.clone()));
    }

    fn push(&mut self, plan: SavePlan, now: Duration) {
        self.plans.push(plan);
        self.spared_until.get_or_insert(now + MAX_SAVE_STALL);
    }
}

/// Whether it is an editor's completion: each keystroke sends another, with new tokens from the cursor on.
fn is_inline_completion(sequence: &Sequence) -> bool {
    sequence.class == Class::Interactive && !sequence.is_unmarked && sequence.caching.boundaries.is_empty()
}

fn is_saved(sequence: &Sequence) -> bool {
    sequence.class != Class::Batch && !is_inline_completion(sequence)
}

impl Scheduler {
    /// Starts planning saves. The caller has to [take](Scheduler::take_saves) them.
    pub fn enable_saves(&mut self) {
        self.saves.is_enabled = true;
    }

    /// Plans the save of a sequence whose row was just cached.
    pub(super) fn plan_save(&mut self, id: SequenceId) {
        let sequence = self.sequences.get(&id).filter(|_| self.saves.is_enabled);
        let Some(sequence) = sequence.filter(|one| is_saved(one)) else {
            return;
        };
        let turn = sequence.caching.prompt(&sequence.model, &sequence.tokens);
        if let Some(plan) = self.cache.plan_save(turn, sequence.prompt_len) {
            self.saves.deferred.retain(|one| !one.plan.is_continued_by(turn));
            self.saves.push(plan.clone(), self.now);
            self.saves.defer(plan, self.now);
        }
    }

    /// The saves that were planned since the last call.
    pub fn take_saves(&mut self) -> Vec<SavePlan> {
        std::mem::take(&mut self.saves.plans)
    }

    /// The models that were removed since the last call. Saves of theirs that were taken before must end.
    pub fn take_dropped_models(&mut self) -> BTreeSet<ModelName> {
        std::mem::take(&mut self.saves.dropped_models)
    }

    /// Whether any save is deferred, or not taken yet.
    pub fn has_saves(&self) -> bool {
        !self.saves.plans.is_empty() || !self.saves.deferred.is_empty()
    }

    /// Records that a piece of a save was copied.
    pub fn note_save_progress(&mut self, now: Duration) {
        self.saves.spared_until = Some(now + MAX_SAVE_STALL);
    }

    /// Whether a prompt waits for the saves.
    pub fn are_saves_awaited(&self) -> bool {
        self.saves.are_awaited
    }

    /// Records that no save needs a row any more. Returns whether a prompt may have waited for that.
    pub fn note_saved(&mut self) -> bool {
        self.saves.awaited_since = None;
        self.saves.has_released = false;
        self.saves.spared_until.take().is_some()
    }

    /// Records that a turn is saved with all its tails.
    pub fn note_on_disk(&mut self, plan: &SavePlan) {
        self.cache.note_on_disk(plan);
    }

    /// Bytes of cached rows whose eviction costs their next turn only a read from the disk.
    pub fn kv_on_disk(&self) -> u64 {
        self.cache.bytes_on_disk()
    }

    /// Evicts only such rows, until so many bytes of the KV budget are free.
    pub fn evict_on_disk(&mut self, bytes: u64) {
        self.cache.evict_on_disk(bytes, self.now);
    }

    /// Length of the longest prefix of these tokens that another engine could continue from this one's memory.
    pub fn exportable(&self, model: &ModelName, salt: u64, tokens: &[u32]) -> u32 {
        self.cache.exportable(model, salt, tokens)
    }

    /// Finds the KV of these tokens in memory, and for a tail the states at their end; `None` if they were evicted.
    pub fn kv_source(&self, model: &ModelName, salt: u64, tokens: &[u32], is_tail: bool) -> Option<KvSource> {
        self.cache.source(model, salt, tokens, is_tail)
    }

    /// Whether a waiting sequence would evict rows before they are saved.
    pub(crate) fn waits_for_saves(&self, id: SequenceId, size: RowSize) -> bool {
        let sequence = &self.sequences[&id];
        let prompt = sequence.caching.prompt(&sequence.model, &sequence.tokens);
        let displaces =
            || self.saves.spared_until.is_some() && self.cache.displaces_rows(prompt, size, self.now);
        let trims = || self.has_unsaved_tails(prompt) && self.cache.may_trim_rows(prompt, size, self.now);
        self.saves.spared_until.is_none_or(|until| self.now < until)
            && self.now < self.saves.awaited_since.unwrap_or(self.now) + MAX_SAVE_WAIT
            && !is_inline_completion(sequence)
            && (displaces() || trims())
    }

    /// Tokens of an admitted sequence that may be restored. One is always left to compute.
    pub fn restorable(&self, id: SequenceId) -> Option<&[u32]> {
        let sequence = self.sequences.get(&id)?;
        let reads_cache = !sequence.caching.computes_whole_prompt && !sequence.caching.is_one_off();
        let end = self.resumable(id, sequence.known().checked_sub(1)?);
        reads_cache.then_some(&sequence.tokens[..end as usize])
    }

    /// Positions at which the prefill of a sequence would take checkpoints for later turns.
    pub fn boundary_cuts(&self, id: SequenceId) -> Vec<u32> {
        let cuts = self.sequences.get(&id).into_iter().flat_map(|sequence| &sequence.cuts);
        cuts.filter(|cut| cut.is_boundary()).map(|cut| cut.position).collect()
    }

    /// Keeps a sequence that was just admitted out of steps, while the engine fills its row.
    pub fn begin_restore(&mut self, id: SequenceId) {
        if let Some(sequence) = self.sequences.get_mut(&id) {
            sequence.is_restoring = sequence.prefilled().is_some();
        }
    }

    /// Whether a sequence still waits for its restore. It stops when it ends or is preempted.
    pub fn is_restoring(&self, id: SequenceId) -> bool {
        self.sequences.get(&id).is_some_and(|sequence| sequence.is_restoring)
    }

    /// Records that a tail is being written into the row of a sequence. The restore must [advance](Self::advance_restore)
    /// before it ends, unless the sequence leaves its row.
    pub fn begin_tail(&mut self, id: SequenceId) {
        if let Some(row) = self.sequences.get(&id).and_then(|sequence| sequence.row) {
            self.cache.invalidate_states(row);
        }
    }

    /// Lets a sequence prefill the rest of its tokens.
    pub fn end_restore(&mut self, id: SequenceId) {
        if let Some(sequence) = self.sequences.get_mut(&id) {
            sequence.is_restoring = false;
        }
    }

    /// Records that the row of a restoring sequence can be continued from `position`, which is
    /// [resumable](Self::resumable).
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
