//! Saves whose tails wait, because the conversation's next turn would supersede them. A released one is planned again,
//! as [final](SavePlan::is_final).
//!
//! A 27B model's tail has over 150 MB, so writing one after each turn would wear the SSD. A crash loses a waiting tail.

#[cfg(test)]
mod tests;

use std::time::Duration;

use pomona_common::ModelName;

use super::{Saves, is_saved};
use crate::kv_cache::{KvCache, Prompt, SavePlan};
use crate::scheduler::Scheduler;
use crate::sequence::Sequence;

/// Time without a turn after which a conversation's tails are written. They are on disk within a minute.
const IDLE_TIME: Duration = Duration::from_secs(50);
/// Conversations whose tails wait; the oldest is released.
const MAX_DEFERRED: usize = 32;

#[derive(Debug, Clone)]
pub(super) struct Deferred {
    pub(super) plan: SavePlan,
    idle_at: Duration,
}

impl Deferred {
    /// Whether the save of this sequence will take its place.
    fn is_continued_by(&self, sequence: &Sequence) -> bool {
        let prompt = sequence.caching.prompt(&sequence.model, &sequence.tokens);
        is_saved(sequence) && self.plan.is_continued_by(prompt)
    }

    fn is_running(&self, scheduler: &Scheduler) -> bool {
        scheduler.running().any(|(_, one)| self.is_continued_by(one))
    }

    fn tails_in(&self, cache: &KvCache) -> usize {
        let plan = &self.plan;
        let source = |end: &u32| cache.source(&plan.model, plan.salt, &plan.tokens[..*end as usize], true);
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
    /// Releases the latest first, since a stop may not have time for all. Returns whether any was chosen.
    fn release_where(&mut self, now: Duration, is_chosen: impl Fn(&Self, &Deferred) -> bool) -> bool {
        let count = self.saves.deferred.len();
        for index in (0..count).rev() {
            if is_chosen(self, &self.saves.deferred[index]) {
                self.saves.release(index, now);
            }
        }
        self.saves.deferred.len() < count
    }

    /// Releases the saves of idle conversations, and those that a prompt waits for.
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

    /// Releases the saves of one model before its unload, or all before a stop.
    pub fn release_saves(&mut self, model: Option<&ModelName>, now: Duration) {
        self.release_where(now, |_, one| model.is_none_or(|model| one.plan.model == *model));
    }

    /// Releases the saves that would lose a tail to this KV budget, in bytes, or to memory pressure. Returns whether
    /// there are any.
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

    /// Records that a save leaves nothing for later: it has written all its tails, or cannot write.
    pub fn cancel_deferred_save(&mut self, plan: &SavePlan) {
        self.saves.deferred.retain(|one| one.plan != *plan);
    }

    /// Whether the tails of conversations other than a prompt's own still need their rows.
    pub(super) fn has_unsaved_tails(&self, prompt: Prompt<'_>) -> bool {
        let is_other = |one: &Deferred| !one.plan.is_continued_by(prompt) && !one.is_running(self);
        self.saves.has_released || self.saves.deferred.iter().any(is_other)
    }
}
