//! Orders the worker's parts between two steps: loads, the memory budget, transfers of KV and tuning.

mod canary;
mod images;
mod stages;

use std::time::Duration;

use pomona_common::machine::capacity::MemoryBudget;
use pomona_common::protocol::engine::EngineEvent;
use pomona_common::{EngineKnobs, Failure, ModelName, Request};
use pomona_sched::SequenceId;

use crate::worker::Worker;
use crate::worker::budget;
use crate::worker::events::Disconnected;
use crate::worker::loads::{self, Load, LoadProgress};
use crate::worker::models::LoadedModel;
use crate::worker::transfers::{Copies, KvTransfers, POLL_INTERVAL, RestoreProgress};
use crate::worker::tuning::{self, PendingTrial};

/// Longest delay of a stop by pending saves.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(3);
/// Longest delay of an eviction that cannot wait in a queue: a few tails at an SSD's speed.
const EVICTION_TIMEOUT: Duration = Duration::from_secs(1);

impl Worker {
    pub(super) fn load(&mut self, model: ModelName, folder: String) -> Result<(), Disconnected> {
        if self.models.contains(&model) {
            return self.events.send(EngineEvent::Loaded { model });
        }
        self.loads.push(model, folder);
        Ok(())
    }

    /// Whether a load is pending, and need not wait for the memory of an unloaded model.
    pub(super) fn has_load_to_do(&self) -> bool {
        !self.loads.are_done() && !self.transfers.saves.has_retired_kv()
    }

    /// Does the next part of the first load, if there is one and it is its turn.
    pub(super) fn load_part(&mut self) -> Result<(), Disconnected> {
        if !self.steps.yield_to_load() || !self.has_load_to_do() || loads::is_memory_held(&self.scheduler) {
            return Ok(());
        }
        self.release_tuner();
        self.tuner.leave_steps();
        // Evictions make room for the part first.
        self.settle_rows()?;
        let Some(mut load) = self.loads.take_next() else {
            return Ok(());
        };
        match self.advance_load(&mut load) {
            Ok(Some(loaded)) => self.open_lane(load.into_model(), loaded),
            Ok(None) => {
                self.progress += 1;
                self.loads.put_back(load);
                Ok(())
            }
            Err(error) => {
                self.loads.forget(load.model());
                self.reserve_weights(0);
                self.events
                    .send(EngineEvent::LoadFailed { model: load.into_model(), reason: format!("{error:#}") })
            }
        }
    }

    /// Returns the model when this was its last part.
    fn advance_load(&mut self, load: &mut Load) -> anyhow::Result<Option<LoadedModel>> {
        match load.advance()? {
            LoadProgress::NotBegun => {
                let room = self.budget.room(self.models.bytes());
                let plan = self.loads.plan(load, room, self.scheduler.speculates())?;
                self.reserve_weights(plan.bytes);
                load.begin(plan)?;
            }
            LoadProgress::Partial { bytes, done, total } => {
                // A CPU dequantises the weights, which then take more than their files.
                self.reserve_weights(self.loads.reserved_bytes().max(bytes));
                let model = load.model().clone();
                self.events.send_if_room(EngineEvent::Loading { model, done, total });
            }
            LoadProgress::Done(loaded) => {
                self.loads.check_reloaded(load.model(), &loaded)?;
                return Ok(Some(loaded));
            }
        }
        Ok(None)
    }

    fn open_lane(&mut self, model: ModelName, loaded: LoadedModel) -> Result<(), Disconnected> {
        if let LoadedModel::Decoder(lane) = &loaded {
            // The checks of kernels would take the error of a queued step for their own.
            self.wait_for_device()?;
            self.tuner.add(&model, &lane.decoder, self.clock.now());
        }
        self.models.insert(model.clone(), loaded);
        self.models.schedule(&model, &self.tuner, &mut self.scheduler);
        self.reserve_weights(0);
        self.wire_weights()?;
        let _ = mlx_rs::memory::reset_peak_memory();
        self.send_capacity()?;
        self.events.send(EngineEvent::Loaded { model })
    }

    pub(super) fn unload(&mut self, model: ModelName) -> Result<(), Disconnected> {
        self.release_tuner();
        let retired = self.retire_kv(&model);
        self.transfers.forget_weights(&model);
        retired?;
        self.loads.forget(&model);
        let failure = Failure::ModelNotLoaded { model: model.to_string(), detail: "it was unloaded".into() };
        self.close_lane(&model, &failure)?;
        self.transfers.copies.fail_model(&model, &failure, &self.events)?;
        self.models.remove(&model);
        self.vision.forget(&model);
        self.update_reserve();
        self.update_budget();
        self.steps.forget(&model);
        self.wire_weights()?;
        self.send_capacity()?;
        self.events.send(EngineEvent::Unloaded(model))
    }

    fn wire_weights(&mut self) -> Result<(), Disconnected> {
        self.wait_for_device()?;
        self.budget.wire(self.models.bytes());
        Ok(())
    }

    /// Takes memory for a load from an automatic budget, before the load needs it.
    fn reserve_weights(&mut self, bytes: u64) {
        self.loads.reserve(bytes);
        self.update_budget();
    }

    pub(super) fn set_knobs(&mut self, knobs: EngineKnobs) {
        if knobs.batch.max_slots == 0 {
            self.buffers.note_unused();
        }
        self.budget.set_fixed_bytes(knobs.kv_budget_bytes);
        self.apply_budget(self.backend.knobs(knobs));
    }

    pub(super) fn set_memory_pressure(&mut self, is_short: bool) {
        self.save_before_eviction(self.scheduler.knobs().kv_budget_bytes, is_short);
        if is_short {
            self.release_tuner();
            self.buffers.note_unused();
        }
        self.tuner.is_short_of_memory = is_short;
        self.scheduler.set_memory_pressure(is_short);
    }

    /// Recomputes the budget; the next KV changes evict what it no longer holds.
    pub(super) fn update_budget(&mut self) {
        self.apply_budget(self.scheduler.knobs().clone());
    }

    fn apply_budget(&mut self, knobs: EngineKnobs) {
        let budget = self.memory_budget();
        self.save_before_eviction(budget.kv, knobs.batch.max_slots == 0);
        crate::runtime::memory::limit_mlx(budget, self.weight_bytes(), self.backend.is_gpu());
        budget::apply(budget, knobs, &mut self.models, &mut self.scheduler);
    }

    fn memory_budget(&self) -> MemoryBudget {
        self.budget.beside(self.weight_bytes())
    }

    /// Bytes of the models that are loaded or being loaded, and of the KV that unloaded ones still save.
    fn weight_bytes(&self) -> u64 {
        self.models.bytes() + self.loads.reserved_bytes() + self.transfers.saves.retired_kv_bytes()
    }

    pub(super) fn send_capacity(&self) -> Result<(), Disconnected> {
        let capacity = self.budget.capacity(self.weight_bytes(), &self.models, &self.scheduler);
        self.events.send(EngineEvent::Capacity(capacity))
    }

    /// Moves a piece of KV from or to the disk and other engines. Takes and returns how long to wait for commands.
    pub(super) fn transfer_kv(&mut self, wait: Duration) -> Result<Duration, Disconnected> {
        let has_steps = wait.is_zero();
        let wait = wait.min(self.restore_part()?);
        let wait = wait.min(self.serve_part(has_steps)?);
        let wait = wait.min(self.stage_part()?);
        let wait = wait.min(self.copy_part()?);
        Ok(wait.min(self.save_part(has_steps)?))
    }

    pub(super) fn start_copy(&mut self, id: SequenceId, request: Request) -> Result<(), Disconnected> {
        let KvTransfers { copies, disk, .. } = &mut self.transfers;
        match copies.accept(id, request, disk, &self.models, &self.tuner, self.clock.now()) {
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

    /// Brings the rows to the state that the scheduler knows, and returns the time. A view of a row that a queued step
    /// writes to would make MLX copy all of it.
    fn settle_rows(&mut self) -> Result<Duration, Disconnected> {
        self.wait_for_device()?;
        self.apply_kv_ops()?;
        Ok(self.clock.now())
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
            match restores.poll(
                id,
                disk,
                &self.sequences,
                &self.models,
                &mut self.scheduler,
                self.clock.now(),
            ) {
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
        serves.poll(disk, &self.models, &self.tuner, &self.scheduler);
        if let Some(model) = serves.unverified(&self.models) {
            return self.verify_part(&model).map(|()| Duration::ZERO);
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
            let may_admit = self.scheduler.note_saved();
            return Ok(if may_admit { Duration::ZERO } else { Duration::MAX });
        }
        let is_awaited = self.scheduler.are_saves_awaited() || self.transfers.saves.has_retired_kv();
        if !is_awaited && !self.transfers.pace.may_export(has_steps, self.clock.now()) {
            return Ok(Duration::ZERO);
        }
        let began = self.settle_for_saves()?;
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

    fn settle_for_saves(&mut self) -> Result<Duration, Disconnected> {
        self.settle_rows().inspect_err(|_| self.transfers.saves.halt())
    }

    /// Sets the KV of a model that is about to be unloaded aside, if some of it is not saved yet.
    fn retire_kv(&mut self, model: &ModelName) -> Result<(), Disconnected> {
        self.scheduler.release_saves(Some(model), self.clock.now());
        self.transfers.queue_saves(&self.models, &self.tuner, &mut self.scheduler);
        if self.transfers.saves.need_rows_of(model) && !self.is_spoiled(model)? {
            let now = self.settle_for_saves()?;
            self.transfers.saves.retire_kv(model, now, &mut self.models, &self.scheduler);
        }
        Ok(())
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
    fn save_before_eviction(&mut self, budget: u64, begins_pressure: bool) {
        let now = self.clock.now();
        if self.scheduler.release_saves_before_eviction(budget, begins_pressure, now) {
            self.copy_saves(EVICTION_TIMEOUT);
        }
    }

    pub(super) fn save_before_stop(&mut self) {
        self.scheduler.release_saves(None, self.clock.now());
        self.copy_saves(FLUSH_TIMEOUT);
        self.transfers.disk.flush(FLUSH_TIMEOUT);
    }

    /// Runs a slice of a trial if there is nothing else to do. Takes and returns how long to wait for commands.
    pub(super) fn tune(&mut self, wait: Duration) -> Result<Duration, Disconnected> {
        let now = self.clock.now();
        if self.sequences.iter().any(|(_, sequence)| !sequence.is_canary()) {
            // The idle delay counts from a request's end. Its start has freed the trial's memory.
            self.tuner.pace.note_request(now);
        }
        let Some(trial) = self.idle_trial().filter(|_| self.tuner.pace.begin_slice(now)) else {
            if self.tuner.pause() {
                self.buffers.note_unused();
            }
            return self.verify_after_trial().map(|()| wait);
        };
        self.scheduler.evict_on_disk(trial.kv_bytes);
        // A finished answer may have left a step behind.
        self.settle_rows()?;
        let Some(lane) = self.models.lane_mut(&trial.model) else {
            return Ok(wait);
        };
        let Some(ended) = trial.advance(&mut lane.decoder, &mut self.tuner, self.clock)? else {
            return Ok(Duration::ZERO);
        };
        self.buffers.note_unused();
        self.verify_after_trial()?;
        for model in tuning::of_same_shape(&trial.model, &self.models, &self.tuner) {
            self.models.choose_paths(&model, &self.tuner, &mut self.scheduler);
            if ended.has_spoiled_kv {
                self.drop_kv(&model);
            }
        }
        Ok(Duration::ZERO)
    }

    fn idle_trial(&self) -> Option<PendingTrial> {
        if !self.sequences.is_empty() || !self.loads.are_done() || self.transfers.has_work(&self.scheduler) {
            return None;
        }
        PendingTrial::first(self.memory_budget(), &self.models, &self.tuner, &self.scheduler)
    }

    pub(super) fn release_tuner(&mut self) {
        if self.tuner.release() {
            self.buffers.note_unused();
        }
    }
}
