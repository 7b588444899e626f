//! Orders the transfers of KV between two steps: restores, serves, the streams of stages, standby copies and saves.

use std::time::Duration;

use pomona_common::{GenerationEvent, ModelName, Request};
use pomona_sched::SequenceId;

use crate::checks::canary::Weights;
use crate::worker::Worker;
use crate::worker::events::Disconnected;
use crate::worker::transfers::{Copies, KvTransfers, POLL_INTERVAL, Parts, RestoreProgress};

/// Longest delay of a stop by pending saves.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(3);
/// Longest delay of an eviction that cannot wait in a queue: a few tails at an SSD's speed.
const EVICTION_TIMEOUT: Duration = Duration::from_secs(1);

impl Worker {
    /// Moves a piece of KV from or to the disk and other engines. Takes and returns how long to wait for commands.
    pub(in crate::worker) fn transfer_kv(&mut self, wait: Duration) -> Result<Duration, Disconnected> {
        // The worker does not sleep while it has steps to run. Exports then leave them most of the time.
        let has_steps = wait.is_zero();
        let wait = wait.min(self.restore_part()?);
        let wait = wait.min(self.serve_part(has_steps)?);
        let wait = wait.min(self.stage_part()?);
        let wait = wait.min(self.copy_part()?);
        Ok(wait.min(self.save_part(has_steps)?))
    }

    pub(in crate::worker) fn start_copy(
        &mut self,
        id: SequenceId,
        request: Request,
    ) -> Result<(), Disconnected> {
        let KvTransfers { copies, disk, .. } = &mut self.transfers;
        let parts = Parts { disk, models: &self.models, tuner: &self.tuner };
        match copies.accept(id, request, parts, self.clock.now()) {
            Ok(()) => Copies::grant(id, &self.events),
            Err(failure) => self.events.send_failure(id, failure),
        }
    }

    /// Advances standby copies, which need no device. Returns the time until there is more to do.
    fn copy_part(&mut self) -> Result<Duration, Disconnected> {
        if self.transfers.copies.is_empty() {
            return Ok(Duration::MAX);
        }
        // Waits count too, since each is bounded.
        self.progress += 1;
        self.transfers.poll_copies(&self.events, self.clock.now())?;
        Ok(POLL_INTERVAL)
    }

    /// Advances restores by a batch each. Returns the time until there is more to do.
    fn restore_part(&mut self) -> Result<Duration, Disconnected> {
        self.transfers.restores.drop_ended(&self.scheduler);
        if self.transfers.restores.is_empty() {
            return Ok(Duration::MAX);
        }
        let now = self.clock.now();
        self.send_progress(now)?;
        let mut wait = POLL_INTERVAL;
        for id in self.transfers.restores.due(&self.sequences, self.steps.are_interactive(), now) {
            // Waits count too, since each is bounded: a tail on a slow link outlasts the node's watchdog.
            self.progress += 1;
            let KvTransfers { restores, disk, .. } = &mut self.transfers;
            let parts = Parts { disk, models: &self.models, tuner: &self.tuner };
            match restores.poll(id, &self.sequences, parts, &mut self.scheduler, self.clock.now()) {
                RestoreProgress::Waiting => continue,
                RestoreProgress::SourceEnded => {}
                RestoreProgress::Arrived => self.import_block(id)?,
            }
            wait = Duration::ZERO;
        }
        Ok(wait)
    }

    fn import_block(&mut self, id: SequenceId) -> Result<(), Disconnected> {
        // The wait for a queued step is not lost time, so it does not lengthen the pause.
        self.settle_rows()?;
        let restores = &mut self.transfers.restores;
        if let Err(failed) =
            restores.import(id, &mut self.sequences, &mut self.models, &mut self.scheduler, self.clock)
        {
            self.fail_model(&failed.model, &failed.error)?;
            self.scheduler.end_restore(id);
        }
        Ok(())
    }

    /// Copies a batch for one other engine. Returns the time until there is more to do.
    fn serve_part(&mut self, has_steps: bool) -> Result<Duration, Disconnected> {
        let KvTransfers { serves, disk, pace, .. } = &mut self.transfers;
        if serves.is_empty() {
            return Ok(Duration::MAX);
        }
        let parts = Parts { disk, models: &self.models, tuner: &self.tuner };
        serves.poll(parts, &self.scheduler);
        // KV leaves the engine only after a canary has found the weights unchanged.
        if let Some(model) = serves.unverified(&self.models) {
            self.verify_part(&model)?;
            return Ok(Duration::ZERO);
        }
        if !pace.may_export(has_steps, self.clock.now()) {
            return Ok(POLL_INTERVAL);
        }
        let Some(serve) = serves.take_ready(&self.scheduler) else {
            return Ok(POLL_INTERVAL);
        };
        let began = self.settle_rows()?;
        if let Some(bytes) = self.transfers.serves.copy_batch(serve, &self.models, &self.scheduler) {
            let now = self.clock.now();
            self.transfers.pace.pause((now - began) * self.backend.kv_send_cost, bytes, now);
        }
        Ok(Duration::ZERO)
    }

    /// Has the stages of requests started, and feeds and drains those that run here. Returns the time until there is
    /// more to do.
    fn stage_part(&mut self) -> Result<Duration, Disconnected> {
        let now = self.clock.now();
        let KvTransfers { restores, serves, stages, .. } = &mut self.transfers;
        for id in restores.take_awaiting_stages() {
            self.events.send_for(id, GenerationEvent::AwaitsStages)?;
        }
        stages.track(&self.sequences, restores, &self.models, now);
        stages.connect(serves.take_stage_callers(now), &self.sequences, &self.models, now);
        if stages.is_empty() {
            return Ok(Duration::MAX);
        }
        // Waits count too, since each is bounded: the stages before this one may take longer than the node's watchdog.
        self.progress += 1;
        self.send_progress(now)?;
        // These copies are not paced: blocks come no faster than the stage's steps, which give way to others.
        let has_due_block = self.transfers.stages.has_due_block(&self.scheduler);
        if has_due_block {
            self.settle_rows()?;
            self.transfers.stages.export(&self.sequences, &self.scheduler);
        }
        let ended = self.transfers.stages.poll(&mut self.sequences, &mut self.scheduler, now);
        for (id, reason) in ended {
            self.delivery(now).finish(id, reason)?;
        }
        Ok(if has_due_block { Duration::ZERO } else { POLL_INTERVAL })
    }

    /// Copies a piece of the oldest save. Returns the time until there is more to do.
    fn save_part(&mut self, has_steps: bool) -> Result<Duration, Disconnected> {
        if self.transfers.saves.is_halted() {
            return Err(Disconnected);
        }
        self.scheduler.release_due_saves(self.clock.now());
        self.transfers.queue_saves(&self.models, &self.tuner, &mut self.scheduler);
        if self.transfers.saves.free_retired_kv(self.clock.now()) {
            self.buffers.note_unused();
            self.update_budget();
        }
        if self.transfers.saves.is_empty() {
            // A sequence may have waited for the memory of the saved rows.
            let may_admit = self.scheduler.note_saved();
            return Ok(if may_admit { Duration::ZERO } else { Duration::MAX });
        }
        // Saves are paced beside steps, unless a sequence or a load waits for their memory.
        let is_awaited = self.scheduler.are_saves_awaited() || self.transfers.saves.has_retired_kv();
        if !is_awaited && !self.transfers.pace.may_export(has_steps, self.clock.now()) {
            return Ok(Duration::ZERO);
        }
        let began = self.settle_for_saves()?;
        // The canary comes before the first write, and its slices are paced like copies.
        if let Some(model) = self.transfers.saves.unverified(&self.models) {
            self.verify_part(&model)?;
            let now = self.clock.now();
            self.scheduler.note_save_progress(now);
            self.transfers.pace.pause(now - began, 0, now);
            return Ok(Duration::ZERO);
        }
        let KvTransfers { saves, disk, pace, .. } = &mut self.transfers;
        let copied = saves.copy(is_awaited, disk, &self.models, &mut self.scheduler);
        if copied.bytes > 0 {
            self.progress += 1;
            self.scheduler.note_save_progress(began);
        }
        if !is_awaited {
            let now = self.clock.now();
            pace.pause(now - began, copied.bytes, now);
        } else if copied.bytes > 0 {
            // The node may have gone, and a stop has to finish the saves all the same.
            let _ = self.send_progress(began);
        }
        Ok(if copied.is_blocked { POLL_INTERVAL } else { Duration::ZERO })
    }

    /// Settles the rows, and stops all saves if the device has failed.
    fn settle_for_saves(&mut self) -> Result<Duration, Disconnected> {
        self.settle_rows().inspect_err(|_| self.transfers.saves.halt())
    }

    /// Sets the KV of a model that is about to be unloaded aside, if some of it is not saved yet. Returns what the canary
    /// before that has found.
    pub(super) fn retire_kv(&mut self, model: &ModelName) -> Result<Weights, Disconnected> {
        self.scheduler.release_saves(Some(model), self.clock.now());
        self.transfers.queue_saves(&self.models, &self.tuner, &mut self.scheduler);
        if !self.transfers.saves.need_rows_of(model) {
            return Ok(Weights::Unchanged);
        }
        if self.is_spoiled(model)? {
            return Ok(Weights::Spoiled);
        }

        let now = self.settle_for_saves()?;
        self.transfers.saves.retire_kv(model, now, &mut self.models, &self.scheduler);
        Ok(Weights::Unchanged)
    }

    /// Copies pending saves without pauses, for a bounded time.
    fn copy_saves(&mut self, timeout: Duration) {
        self.transfers.queue_saves(&self.models, &self.tuner, &mut self.scheduler);
        // On a CPU the canary alone could take all of that time.
        if let Some(model) = self.transfers.saves.unverified(&self.models)
            && self.verify_now(&model).is_err()
        {
            return;
        }
        let deadline = self.clock.now() + timeout;
        while !self.transfers.saves.is_empty() && self.clock.now() < deadline {
            let Ok(wait) = self.save_part(false) else {
                return;
            };
            std::thread::sleep(wait.min(POLL_INTERVAL));
        }
    }

    /// Saves the deferred tails that a new KV budget, in bytes, or memory pressure is about to evict.
    pub(super) fn save_before_eviction(&mut self, budget: u64, begins_pressure: bool) {
        let now = self.clock.now();
        if self.scheduler.release_saves_before_eviction(budget, begins_pressure, now) {
            self.copy_saves(EVICTION_TIMEOUT);
        }
    }

    pub(in crate::worker) fn save_before_stop(&mut self) {
        self.scheduler.release_saves(None, self.clock.now());
        self.copy_saves(FLUSH_TIMEOUT);
        self.transfers.disk.flush(FLUSH_TIMEOUT);
    }
}
