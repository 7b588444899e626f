//! Orders what follows a failed step: a retry, the canary, or the end of its sequences.

use std::collections::BTreeSet;

use mlx_rs::error::Exception;
use pomona_common::{Failure, ModelName};
use pomona_sched::SequenceId;

use crate::checks::canary::Weights;
use crate::checks::finite::NotFinite;
use crate::checks::recovery::Cause;
use crate::layers::ngrams::is_table_error;
use crate::runtime::device::is_device_error;
use crate::worker::events::Disconnected;
use crate::worker::failure::{self, DAMAGED_FILES, FailedStep, StepError};
use crate::worker::{Worker, drafts};

impl Worker {
    /// Follows a failed step with the remedy for its error.
    pub(super) fn recover(&mut self, failed: &FailedStep, error: StepError) -> Result<(), Disconnected> {
        let model = &failed.model;
        let is_stage = |id: &SequenceId| self.sequences.get(*id).is_some_and(|one| one.stage.is_some());
        match error {
            StepError::Mlx(error) if is_device_error(error.what()) => {
                let launch = self.steps.latest_launch.filter(|launch| failed.ids.contains(&launch.sequence));
                tracing::error!(%model, error = %error.what(), ?launch, "step failed");
                Err(self.events.end_for_device(error.what(), launch))
            }
            StepError::Mlx(error) if self.models.lane(model).is_none() => self.fail_model(model, &error),
            // Its input may be to blame, and it shares no arrays with the model's rows.
            error if failed.ids.iter().any(is_stage) => {
                tracing::warn!(%model, ?error, "the step of a stage failed");
                let (id, detail) = (failed.ids[0], "the stage could not be computed");
                self.sequences.fail_stage(id, detail, &mut self.scheduler, &self.events)
            }
            StepError::Mlx(error) if is_table_error(&error) => self.fail_at_table(failed, &error),
            StepError::Mlx(error) => {
                let ids = failed.ids.iter().copied().collect();
                self.retry(failed, ids, &Cause::Error(error.what().to_owned()))
            }
            StepError::NotFinite(NotFinite::Sequences(ids)) => self.retry(failed, ids, &Cause::NotFinite),
            StepError::NotFinite(NotFinite::MtpHead) => {
                drafts::drop_mtp_head(model, &mut self.models, &mut self.scheduler);
                self.drop_kv(model);
                Ok(())
            }
        }
    }

    /// Drops the KV of a failed step's model, and has the sequences `ids` prefilled again on plain operations. Those that
    /// have failed there too end.
    fn retry(
        &mut self,
        failed: &FailedStep,
        mut ids: BTreeSet<SequenceId>,
        cause: &Cause,
    ) -> Result<(), Disconnected> {
        let model = &failed.model;
        ids.retain(|id| self.sequences.contains(*id));
        let lost = failed.record(&ids, cause, &mut self.models);
        self.drop_kv(model);
        self.models.choose_paths(model, &self.tuner, &mut self.scheduler);
        if lost.is_empty() {
            tracing::warn!(%model, ?cause, "step failed, retrying on plain operations");
            return Ok(());
        }
        tracing::error!(%model, ?cause, "step failed on plain operations");
        // The sequences of a spoiled model end with its rejection.
        if !self.verify_now(model)? {
            return Ok(());
        }
        let had_nan = self.models.lane(model).is_some_and(|lane| lane.canary.had_nan_at_load());
        let is_damaged = *cause == Cause::NotFinite && had_nan;
        let failure = failed.final_failure(cause, is_damaged);
        for id in lost {
            self.scheduler.end(id);
            self.sequences.fail(id, failure.clone(), &self.events)?;
        }
        if is_damaged { self.reject(model, DAMAGED_FILES) } else { Ok(()) }
    }

    /// Ends the sequences of a step that could not read an n-gram table. Plain operations would not mend a disk.
    fn fail_at_table(&mut self, failed: &FailedStep, error: &Exception) -> Result<(), Disconnected> {
        let model = &failed.model;
        tracing::error!(%model, error = %error.what(), "step failed");
        // The layers before the table's have written their states already.
        self.drop_kv(model);

        let detail = format!(
            "{model} cannot answer, as {}: check the disk, then `pomona stop {model}` has it loaded again",
            error.what()
        );
        let failure = Failure::StepFailed { detail };
        for id in &failed.ids {
            if self.sequences.contains(*id) {
                self.scheduler.end(*id);
                self.sequences.fail(*id, failure.clone(), &self.events)?;
            }
        }
        Ok(())
    }

    /// Switches models between plain operations and their fast paths as their retries come and go.
    pub(super) fn update_retries(&mut self) {
        let is_interrupted = self.steps.is_interrupted();
        for model in
            failure::update_retries(&mut self.models, &self.sequences, &self.scheduler, is_interrupted)
        {
            self.models.choose_paths(&model, &self.tuner, &mut self.scheduler);
        }
    }

    /// Drops the whole KV cache of a model: rows share arrays, and attention multiplies even with the numbers that it masks.
    pub(super) fn drop_kv(&mut self, model: &ModelName) {
        self.steps.drop_queued(model);
        self.scheduler.drop_kv(model);
        // Its tower and features come from the same fast paths.
        self.vision.forget(model);
        self.steps.drop_ended_passes(&self.scheduler);
        self.buffers.note_unused();
        if let Some(lane) = self.models.lane_mut(model) {
            lane.take_kv();
            self.sequences.rebuild_constraints(model, lane);
        }
    }

    /// Fails all sequences of a model over to other targets, and drops its KV cache: its rows share arrays, and a queued
    /// step may have written to cached ones.
    pub(super) fn fail_model(&mut self, model: &ModelName, error: &Exception) -> Result<(), Disconnected> {
        tracing::error!(%model, error = %error.what(), "step failed");
        if is_device_error(error.what()) {
            return Err(self.events.end_for_device(error.what(), None));
        }
        self.close_lane(model, &Failure::EngineLost, Weights::Unchanged)?;
        if let Some(lane) = self.models.lane_mut(model) {
            lane.take_kv();
        }
        self.models.schedule(model, &self.tuner, &mut self.scheduler);
        Ok(())
    }

    /// Takes a model from the scheduler, and ends its sequences with a failure. Those with output from spoiled weights
    /// get one from which no target continues.
    pub(super) fn close_lane(
        &mut self,
        model: &ModelName,
        failure: &Failure,
        weights: Weights,
    ) -> Result<(), Disconnected> {
        self.steps.drop_queued(model);
        for id in self.scheduler.remove_model(model) {
            let has_output = self.sequences.get(id).is_some_and(|sequence| sequence.has_output());
            let failure = match weights {
                Weights::Spoiled if has_output => Failure::SpoiledAnswer,
                Weights::Spoiled | Weights::Unchanged => failure.clone(),
            };
            self.sequences.fail(id, failure, &self.events)?;
        }
        self.steps.drop_ended_passes(&self.scheduler);
        self.buffers.note_unused();
        Ok(())
    }
}
