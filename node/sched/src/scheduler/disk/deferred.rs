//! Defers writing a conversation's *tails* to disk, because the conversation's next request would replace them. A tail
//! is the last part of a saved KV prefix, and includes a snapshot of the model's recurrent states and sliding windows.
//! *Releasing* a deferred save queues it for writing, with [`SavePlan::is_final`] set.
//!
//! For a 27B model a tail exceeds 150 MB, so writing one after each request would wear out the SSD. In exchange, a
//! crash loses the deferred tails.

#[cfg(test)]
mod tests;

use std::time::Duration;

use pomona_common::ModelName;

use super::{Saves, is_saved};
use crate::kv_cache::{KvCache, Prompt, SavePlan};
use crate::scheduler::Scheduler;
use crate::sequence::Sequence;

/// A conversation's deferred tails are written once it has been idle for this long, so that they reach the disk within
/// a minute.
const IDLE_TIME: Duration = Duration::from_secs(50);
/// Maximum number of conversations with a deferred save. At the limit, the oldest save is written to make room.
const MAX_DEFERRED: usize = 32;

#[derive(Debug, Clone)]
pub(super) struct Deferred {
    pub(super) plan: SavePlan,
    idle_at: Duration,
}

impl Deferred {
    /// Whether this sequence continues the conversation, so that its save will replace the deferred one.
    fn is_continued_by(&self, sequence: &Sequence) -> bool {
        let prompt = sequence.caching.prompt(&sequence.model, &sequence.tokens);
        is_saved(sequence) && self.plan.is_continued_by(prompt)
    }

    fn is_running(&self, scheduler: &Scheduler) -> bool {
        scheduler.running().any(|(_, one)| self.is_continued_by(one))
    }

    fn tails_in(&self, cache: &KvCache) -> usize {
        let plan = &self.plan;
        let source = |end: &u32| cache.source(&plan.model, plan.scope, &plan.tokens[..*end as usize], true);
        plan.tails.iter().filter_map(source).count()
    }
}

impl Saves {
    pub(super) fn defer(&mut self, plan: SavePlan, now: Duration) {
        if self.deferred.len() == MAX_DEFERRED {
            self.release(0, now);
        }
        let idle_at = now + IDLE_TIME;
        self.deferred.push(Deferred { plan, idle_at });
    }

    fn release(&mut self, index: usize, now: Duration) {
        let mut plan = self.deferred.remove(index).plan;
        plan.is_final = true;
        self.has_released = true;
        self.push(plan, now);
    }
}

impl Scheduler {
    /// Queues the deferred saves that match `is_chosen` for writing. The newest goes first, since a shutdown may not
    /// leave time for all. Returns whether any matched.
    fn release_where(&mut self, now: Duration, is_chosen: impl Fn(&Self, &Deferred) -> bool) -> bool {
        let count = self.saves.deferred.len();
        for index in (0..count).rev() {
            if is_chosen(self, &self.saves.deferred[index]) {
                self.saves.release(index, now);
            }
        }
        self.saves.deferred.len() < count
    }

    /// Queues the deferred saves of idle conversations for writing. If a prompt is waiting to evict unsaved KV, also
    /// queues those of all conversations that have no running request.
    pub fn release_due_saves(&mut self, now: Duration) {
        for one in self.saves.deferred.iter_mut().filter(|one| one.idle_at <= now) {
            if self.sequences.values().any(|next| one.is_continued_by(next)) {
                one.idle_at = now + IDLE_TIME;
            }
        }
        self.release_where(now, |scheduler, one| {
            one.idle_at <= now || (scheduler.saves.are_awaited && !one.is_running(scheduler))
        });
    }

    /// Queues deferred saves for writing: those of `model` before it is unloaded, or all (`None`) before a shutdown.
    pub fn release_saves(&mut self, model: Option<&ModelName>, now: Duration) {
        self.release_where(now, |_, one| model.is_none_or(|model| one.plan.model == *model));
    }

    /// Queues for writing the deferred saves whose tails would be evicted if the KV budget became `budget` bytes, or if
    /// memory pressure began (`begins_pressure`). Returns whether any save was queued.
    pub fn release_saves_before_eviction(
        &mut self,
        budget: u64,
        begins_pressure: bool,
        now: Duration,
    ) -> bool {
        if self.saves.deferred.is_empty() {
            return false;
        }
        let Some(shrunk) = self.cache.shrunk(budget, begins_pressure, now) else {
            return false;
        };
        self.release_where(now, |scheduler, one| one.tails_in(&shrunk) < one.tails_in(&scheduler.cache))
    }

    /// Cancels the deferred write of `plan`'s tails. Call this when they are already on disk, or when the save has
    /// failed.
    pub fn cancel_deferred_save(&mut self, plan: &SavePlan) {
        self.saves.deferred.retain(|one| one.plan != *plan);
    }

    /// Whether some tails may still have to be written to disk: a released save may be unfinished, or a save is still
    /// deferred. Ignores deferred saves of conversations that `prompt` or a running request continues.
    pub(super) fn has_unsaved_tails(&self, prompt: Prompt<'_>) -> bool {
        let is_other = |one: &Deferred| !one.plan.is_continued_by(prompt) && !one.is_running(self);
        self.saves.has_released || self.saves.deferred.iter().any(is_other)
    }
}
