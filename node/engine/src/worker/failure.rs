//! Recovery from a step that MLX could not compute, or whose numbers are not finite.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use mlx_rs::error::Exception;
use pomona_common::machine::selftest::FastPath;
use pomona_common::machine::tuning::Verdict;
use pomona_common::{Failure, ModelName};
use pomona_sched::{RowWork, Scheduler, SequenceId, Step};

use crate::checks::finite::NotFinite;
use crate::checks::recovery::{Cause, suspects};
use crate::tuning::tuner::Tuner;
use crate::tuning::variants;
use crate::worker::models::Models;
use crate::worker::sequences::Sequences;

/// Why a model is rejected whose weights have changed.
pub(crate) const SPOILED_WEIGHTS: &str = "its weights changed in memory after the load";
/// Why one is rejected whose canary was never finite.
pub(crate) const DAMAGED_FILES: &str = "it computes NaN or infinity right after a load, so its files are probably \
    damaged: pull it again from sound files";

/// Why a step has no result.
#[derive(Debug)]
pub(crate) enum StepError {
    Mlx(Exception),
    NotFinite(NotFinite),
}

impl From<Exception> for StepError {
    fn from(error: Exception) -> Self {
        Self::Mlx(error)
    }
}

impl From<NotFinite> for StepError {
    fn from(found: NotFinite) -> Self {
        Self::NotFinite(found)
    }
}

#[derive(Debug, Clone)]
pub(crate) struct FailedStep {
    pub(crate) model: ModelName,
    pub(crate) ids: Vec<SequenceId>,
    /// Tokens of each row.
    pub(crate) rows: Vec<u32>,
}

impl FailedStep {
    pub(crate) fn of(step: &Step) -> Self {
        Self {
            model: step.model.clone(),
            ids: step.rows.iter().map(|row| row.id).collect(),
            rows: step.rows.iter().map(RowWork::fed).collect(),
        }
    }

    /// The fast paths that may have failed it, the likeliest first.
    fn suspects(&self) -> Vec<FastPath> {
        let mut paths = variants::serving(&self.rows);
        paths.extend(suspects(self.rows.iter().copied().fold(1, u32::max)));
        paths
    }

    /// Records with its model that it has failed for the sequences `ids`. Returns those that get no retry.
    pub(crate) fn record(
        &self,
        ids: &BTreeSet<SequenceId>,
        cause: &Cause,
        models: &mut Models,
    ) -> BTreeSet<SequenceId> {
        let Some(lane) = models.lane_mut(&self.model) else {
            return BTreeSet::new();
        };
        let backend = &lane.decoder.backend;
        let suspect = self.suspects().into_iter().find(|path| backend.uses(*path));
        lane.recovery.note_failure(ids, cause, suspect)
    }

    /// The failure of the sequences that get no retry.
    pub(crate) fn final_failure(&self, cause: &Cause, is_damaged: bool) -> Failure {
        let model = &self.model;
        let detail = match cause {
            _ if is_damaged => format!("{model} cannot answer: {DAMAGED_FILES}"),
            Cause::NotFinite => format!(
                "{model} computed NaN or infinity for this request, also on plain operations: run `pomona selftest`"
            ),
            Cause::Error(error) => {
                format!("MLX could not compute {model}, also on plain operations: {error}")
            }
        };
        Failure::StepFailed { detail }
    }
}

/// Blames a fast path if this finished step has repaired a failed one.
pub(crate) fn blame_if_repaired(step: &Step, models: &mut Models, tuner: &mut Tuner) {
    let Some(lane) = models.lane_mut(&step.model) else {
        return;
    };
    for row in step.rows.iter().filter(|row| row.emits) {
        let Some((path, cause)) = lane.recovery.note_token(row.id) else {
            continue;
        };
        tracing::warn!(model = %step.model, %path, ?cause, "plain operations repaired a step: this fast path is off");
        // Other suspects may be innocent, but an overflow of f16 would come again after every load.
        if path == FastPath::F16Products && cause == Cause::NotFinite {
            let reason = "a request gave NaN or infinity, and not on plain operations".to_owned();
            tuner.conclude(&step.model, path, Verdict::Wrong { reason });
        }
    }
}

/// Returns the models whose retries on plain operations have begun or ended.
pub(crate) fn update_retries(
    models: &mut Models,
    sequences: &Sequences,
    scheduler: &Scheduler,
    is_interrupted: bool,
) -> Vec<ModelName> {
    let mut changed = Vec::new();
    for (model, lane) in models.lanes_mut() {
        if lane.recovery.update(|id| sequences.contains(*id), |id| scheduler.is_served(*id), is_interrupted) {
            changed.push(model.clone());
        }
    }
    changed
}
