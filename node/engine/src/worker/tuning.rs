//! Chooses the trial that gets idle time, shows the tuner the steps of requests, and says what its verdicts mean for the
//! loaded models.

#[cfg(test)]
mod tests;

use std::time::Duration;

use pomona_common::ModelName;
use pomona_common::machine::capacity::MemoryBudget;
use pomona_common::machine::device_failure::is_lost_compiler;
use pomona_common::machine::selftest::FastPath;
use pomona_common::machine::tuning::TuningKey;
use pomona_sched::{Scheduler, Step};

use crate::models::decoder::Decoder;
use crate::runtime::device::is_device_error;
use crate::tuning::tuner::{Memory, Tuner};
use crate::worker::events::{Clock, Disconnected, Events};
use crate::worker::models::Models;

/// A variant of a model that is not measured, and the memory that its trial may take.
pub(crate) struct PendingTrial {
    pub(crate) model: ModelName,
    variant: FastPath,
    memory: Memory,
    /// Bytes of the KV budget that it needs.
    pub(crate) kv_bytes: u64,
}

pub(crate) struct EndedTrial {
    /// Whether models of this shape have computed with a variant that is now known to be wrong.
    pub(crate) has_spoiled_kv: bool,
}

impl PendingTrial {
    pub(crate) fn first(
        budget: MemoryBudget,
        models: &Models,
        tuner: &Tuner,
        scheduler: &Scheduler,
    ) -> Option<Self> {
        let taken = scheduler.kv_allocated() + scheduler.reserve() - scheduler.kv_on_disk();
        let memory = Memory {
            kv_budget: budget.kv,
            free_kv: budget.kv.saturating_sub(taken),
            scratch: budget.scratch,
        };
        models.lanes().find_map(|(model, lane)| {
            let (variant, kv_bytes) = tuner.next_variant(model, &lane.decoder, memory)?;
            let model = model.clone();
            Some(Self { model, variant, memory, kv_bytes })
        })
    }

    /// Runs a slice, while no step is queued. Returns `None` if the trial goes on.
    pub(crate) fn advance(
        &self,
        decoder: &mut Decoder,
        tuner: &mut Tuner,
        clock: Clock,
        events: &Events,
    ) -> Result<Option<EndedTrial>, Disconnected> {
        let was_used = decoder.backend.uses(self.variant);
        match tuner.advance(&self.model, self.variant, decoder, self.memory) {
            Ok(false) => return Ok(None),
            Ok(true) => {}
            Err(error) if is_device_error(error.what()) => {
                tracing::error!(model = %self.model, error = %error.what(), "the GPU failed in a trial");
                // Otherwise the record still names the variant, which the next engine then suspects.
                if is_lost_compiler(error.what()) {
                    tuner.pause();
                }
                return Err(events.end_for_device(error.what(), None));
            }
            Err(error) => {
                tuner.note_error(&self.model, self.variant, &error);
                // A shortage of memory may pass before the second try.
                tuner.pace.note_request(clock.now());
                tuner.release();
            }
        }
        let tuning = tuner.tuning(&self.model);
        let is_wrong = tuning.is_some_and(|tuning| tuning.wrong_defaults().contains(&self.variant));
        Ok(Some(EndedTrial { has_spoiled_kv: was_used && is_wrong }))
    }
}

/// Precedes each slice of a step, once its drafts are known.
pub(crate) fn begin_step(step: &Step, models: &Models, tuner: &mut Tuner) {
    match models.lane(&step.model) {
        Some(lane) => tuner.begin_step(step, &lane.decoder.backend),
        None => tuner.leave_steps(),
    }
}

/// Suspends, resumes or drops variants by the time of a finished step.
pub(crate) fn end_step(
    step: &Step,
    took: Duration,
    now: Duration,
    models: &mut Models,
    tuner: &mut Tuner,
    scheduler: &mut Scheduler,
) {
    let lane = models.lane(&step.model);
    if lane.is_some_and(|lane| tuner.end_step(step, took, now, &lane.decoder)) {
        for model in of_same_shape(&step.model, models, tuner) {
            models.choose_paths(&model, tuner, scheduler);
        }
    }
}

/// The loaded models that share their verdicts with `model`, itself included.
pub(crate) fn of_same_shape(model: &ModelName, models: &Models, tuner: &Tuner) -> Vec<ModelName> {
    let names = models.lanes().map(|(name, _)| name);
    names.filter(|other| shape(other, tuner) == shape(model, tuner)).cloned().collect()
}

fn shape<'a>(model: &ModelName, tuner: &'a Tuner) -> Option<&'a TuningKey> {
    tuner.tuning(model).map(|tuning| &tuning.record().key)
}
