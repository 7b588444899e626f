//! Orders the worker's parts between two steps: loads, the memory budget, transfers of KV and tuning.

mod canary;
mod images;
mod transfers;

use std::time::Duration;

use pomona_common::machine::capacity::MemoryBudget;
use pomona_common::machine::device_failure::is_lost_compiler;
use pomona_common::protocol::engine::{EngineEvent, ModelOptions};
use pomona_common::{EngineKnobs, Failure, ModelName};

use crate::runtime::device::describe_error;
use crate::worker::Worker;
use crate::worker::budget;
use crate::worker::events::Disconnected;
use crate::worker::loads::{self, Load, LoadProgress};
use crate::worker::models::LoadedModel;
use crate::worker::tuning::{self, PendingTrial};

impl Worker {
    pub(super) fn load(
        &mut self,
        model: ModelName,
        folder: String,
        options: ModelOptions,
    ) -> Result<(), Disconnected> {
        if self.models.contains(&model) {
            return self.events.send(EngineEvent::Loaded { model });
        }
        self.loads.push(model, folder, options);
        Ok(())
    }

    /// Whether a load is pending, and need not wait for its vocabulary or for the memory of an unloaded model.
    pub(super) fn has_load_to_do(&self) -> bool {
        !self.loads.are_done() && !self.loads.await_vocabulary() && !self.transfers.saves.has_retired_kv()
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
            Err(error) => self.fail_load(load.into_model(), describe_error(&error)),
        }
    }

    fn fail_load(&mut self, model: ModelName, reason: String) -> Result<(), Disconnected> {
        // The model is not at fault, and a new engine may load it.
        if is_lost_compiler(&reason) {
            tracing::error!(%model, error = reason, "the GPU failed in a load");
            return Err(self.events.end_for_device(&reason, None));
        }

        self.loads.forget(&model);
        self.reserve_weights(0);
        self.events.send(EngineEvent::LoadFailed { model, reason })
    }

    /// Returns the model when this was its last part.
    fn advance_load(&mut self, load: &mut Load) -> anyhow::Result<Option<LoadedModel>> {
        match load.advance()? {
            LoadProgress::NotBegun => {
                let kept = self.loads.wake(load.model());
                let room = self.budget.room(self.models.bytes() + self.loads.dormant_bytes(&self.models));
                let plan = self.loads.plan(load, room, self.scheduler.speculates())?;
                self.reserve_weights(plan.bytes.max(kept));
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

    /// Puts a loaded model into service, and reports it.
    fn open_lane(&mut self, model: ModelName, loaded: LoadedModel) -> Result<(), Disconnected> {
        if let LoadedModel::Decoder(lane) = &loaded {
            // The checks of kernels would take the error of a queued step for their own.
            self.wait_for_device()?;
            if let Err(reason) = self.tuner.add(&model, &lane.decoder, self.clock.now()) {
                return self.fail_load(model, reason);
            }
        }
        self.models.insert(model.clone(), loaded);
        self.models.schedule(&model, &self.tuner, &mut self.scheduler);
        // The weights now count as those of a model, and no longer as reserved for its load.
        self.reserve_weights(0);
        self.wire_weights()?;
        let _ = mlx_rs::memory::reset_peak_memory();
        self.send_capacity()?;
        self.events.send(EngineEvent::Loaded { model })
    }

    pub(super) fn unload(&mut self, model: ModelName) -> Result<(), Disconnected> {
        self.release_tuner();
        // Saves still need the digest of the weights, which is forgotten even if they fail.
        let retired = self.retire_kv(&model);
        self.transfers.forget_weights(&model);
        let weights = retired?;
        self.loads.forget(&model);
        let failure = Failure::not_loaded(&model, "it was unloaded");
        self.close_lane(&model, &failure, weights)?;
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
        self.budget.beside(self.planned_bytes())
    }

    /// The bytes that the budget and the contexts leave to weights. Those of dormant models are not allocated or wired.
    fn planned_bytes(&self) -> u64 {
        self.weight_bytes() + self.loads.dormant_bytes(&self.models)
    }

    /// Bytes of the models that are loaded or being loaded, and of the KV that unloaded ones still save.
    fn weight_bytes(&self) -> u64 {
        self.models.bytes() + self.loads.reserved_bytes() + self.transfers.saves.retired_kv_bytes()
    }

    pub(super) fn send_capacity(&self) -> Result<(), Disconnected> {
        let weights = self.planned_bytes();
        if let Some(contexts) = self.budget.limited_contexts(weights, &self.models, &self.scheduler) {
            self.events.send(EngineEvent::LimitedContexts(contexts))?;
        }

        let capacity = self.budget.capacity(weights, &self.models, &self.scheduler);
        self.events.send(EngineEvent::Capacity(capacity))
    }

    /// Brings the rows to the state that the scheduler knows, and returns the time. A view of a row that a queued step
    /// writes to would make MLX copy all of it.
    fn settle_rows(&mut self) -> Result<Duration, Disconnected> {
        self.wait_for_device()?;
        self.apply_kv_ops()?;
        Ok(self.clock.now())
    }

    /// Runs a slice of a trial if there is nothing else to do. Takes and returns how long to wait for commands.
    pub(super) fn tune(&mut self, wait: Duration) -> Result<Duration, Disconnected> {
        let now = self.clock.now();
        if self.sequences.iter().any(|(_, sequence)| !sequence.is_canary()) {
            // The idle delay counts from a request's end. Its start has freed the trial's memory.
            self.tuner.pace.note_request(now);
        }
        if let Some(trial) = self.idle_trial()
            && self.tuner.pace.begin_slice(now)
        {
            return self.run_trial_slice(&trial, wait);
        }
        if self.tuner.pause() {
            self.buffers.note_unused();
        }
        self.verify_after_trial()?;
        Ok(wait)
    }

    /// Takes and returns how long to wait for commands.
    fn run_trial_slice(&mut self, trial: &PendingTrial, wait: Duration) -> Result<Duration, Disconnected> {
        // The trial takes its memory from cached rows that the disk can restore.
        self.scheduler.evict_on_disk(trial.kv_bytes);
        // A finished answer may have left a step behind.
        self.settle_rows()?;
        let Some(lane) = self.models.lane_mut(&trial.model) else {
            return Ok(wait);
        };
        let Some(ended) = trial.advance(&mut lane.decoder, &mut self.tuner, self.clock, &self.events)? else {
            return Ok(Duration::ZERO);
        };
        self.buffers.note_unused();
        self.verify_after_trial()?;
        // The verdict holds for all models of this shape.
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
