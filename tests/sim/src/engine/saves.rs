//! Saves finished turns, as `node/engine/src/worker/transfers/save.rs`. Their export slows the next step, but the disk
//! takes them at once.

use std::time::Duration;

use pomona_sched::SavePlan;

use super::Engine;
use super::disk::{Disk, Origin};
use crate::models::row_cost;

impl Engine {
    /// Gives it a disk cache, which may have files already.
    pub fn set_disk(&mut self, disk: Option<Disk>) {
        if disk.is_some() {
            self.scheduler.enable_saves();
        }
        self.disk = disk;
    }

    /// Writes the saves that are due. Returns whether a prompt may have waited for them.
    pub(super) fn save_due(&mut self, now: Duration) -> bool {
        if !self.scheduler.has_saves() {
            return false;
        }
        self.scheduler.release_due_saves(now);
        for plan in self.scheduler.take_saves() {
            if !self.save(&plan) {
                self.scheduler.cancel_deferred_save(&plan);
            }
        }
        self.scheduler.note_saved()
    }

    /// Returns whether tails are left for later.
    fn save(&mut self, plan: &SavePlan) -> bool {
        let (Some(disk), Some(record)) = (&mut self.disk, self.models.get(&plan.model)) else {
            return false;
        };
        let is_in_memory = |end: u32, is_tail: bool| {
            let tokens = &plan.tokens[..end as usize];
            self.scheduler.kv_source(&plan.model, plan.scope, tokens, is_tail).is_some()
        };
        if !is_in_memory(plan.prompt_end, false) {
            return false;
        }
        let mut due = plan.due_tails(&disk.find(&plan.model, &plan.tokens).tails);
        let defers_tails = due.len() < plan.tails.len();
        due.retain(|end| is_in_memory(*end, true));
        let end = due.iter().copied().fold(plan.prompt_end, u32::max);
        let before = disk.written;
        let is_whole = disk.write(plan, end, &due, row_cost(record), Origin::Own);
        self.copies.add(disk.written - before);
        is_whole && defers_tails
    }
}
