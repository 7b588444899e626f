//! Orders the runs of canaries, and rejects the models that fail theirs.

#[cfg(test)]
mod tests;

use std::time::Duration;

use pomona_common::machine::tuning::Verdict;
use pomona_common::protocol::engine::EngineEvent;
use pomona_common::{Class, Failure, ModelName};

use crate::checks::canary::Weights;
use crate::worker::Worker;
use crate::worker::events::Disconnected;
use crate::worker::failure::SPOILED_WEIGHTS;

impl Worker {
    /// Checks all models before they compute again, if a trial has run: a write out of bounds may hit any of them.
    pub(in crate::worker) fn verify_after_trial(&mut self) -> Result<(), Disconnected> {
        if self.tuner.unverified.is_none() {
            return Ok(());
        }
        for model in self.models.lanes().map(|(model, _)| model.clone()).collect::<Vec<_>>() {
            self.verify_now(&model)?;
        }
        self.tuner.unverified = None;
        Ok(())
    }

    /// Runs a whole canary. Returns whether the model is still loaded.
    pub(in crate::worker) fn verify_now(&mut self, model: &ModelName) -> Result<bool, Disconnected> {
        if self.is_spoiled(model)? {
            self.reject_spoiled(model)?;
        }
        Ok(self.models.contains(model))
    }

    /// Runs a slice of a canary that is due by a model's work. Takes and returns how long to wait for commands.
    pub(in crate::worker) fn verify_if_due(&mut self, wait: Duration) -> Result<Duration, Disconnected> {
        let now = self.clock.now();
        let has_interactive =
            self.sequences.iter().any(|(_, sequence)| sequence.request.class == Class::Interactive);
        let due = self.models.lanes().find(|(_, lane)| lane.canary.timer.wants_slice(has_interactive, now));
        let Some(model) = due.map(|(model, _)| model.clone()) else {
            return Ok(wait);
        };

        self.verify_part(&model)?;
        Ok(Duration::ZERO)
    }

    /// Runs a slice of a canary.
    pub(super) fn verify_part(&mut self, model: &ModelName) -> Result<(), Disconnected> {
        self.progress += 1;
        let slice = Duration::from_millis(self.scheduler.knobs().slice_ms.into());
        match self.run_canary(model, slice)? {
            Some(Weights::Spoiled) => self.reject_spoiled(model),
            Some(Weights::Unchanged) | None => Ok(()),
        }
    }

    pub(super) fn is_spoiled(&mut self, model: &ModelName) -> Result<bool, Disconnected> {
        if let Some(lane) = self.models.lane_mut(model) {
            lane.canary.restart();
        }
        Ok(self.run_canary(model, Duration::MAX)? == Some(Weights::Spoiled))
    }

    /// Runs layers of a canary until its result, or for about so much `time`.
    fn run_canary(&mut self, model: &ModelName, time: Duration) -> Result<Option<Weights>, Disconnected> {
        self.wait_for_device()?;
        let began = self.clock.now();
        while let Some(lane) = self.models.lane_mut(model) {
            let advanced = lane.canary.advance(&mut lane.decoder);
            let now = self.clock.now();
            match advanced {
                Ok(None) if now - began < time => {}
                Ok(result) => {
                    lane.canary.timer.note_slice(now - began, result.is_some(), now);
                    return Ok(result);
                }
                Err(error) => {
                    tracing::error!(%model, error = %error.what(), "the GPU failed in a canary");
                    self.transfers.saves.halt();
                    return Err(self.events.end_for_device(error.what(), None));
                }
            }
        }
        Ok(None)
    }

    fn reject_spoiled(&mut self, model: &ModelName) -> Result<(), Disconnected> {
        if let Some((tuned, variant)) = self.tuner.unverified.clone() {
            self.tuner.conclude(&tuned, variant, Verdict::Spoiled);
        }
        self.reject(model, SPOILED_WEIGHTS)
    }

    /// Unloads a model that computes wrong numbers, and saves none of its KV. The node decides on the next load.
    pub(in crate::worker) fn reject(&mut self, model: &ModelName, reason: &str) -> Result<(), Disconnected> {
        tracing::error!(%model, reason, "the model is unloaded");
        self.loads.note_rejected(model.clone());
        // This precedes the failures, so that the node holds the sequences without output for the next load.
        self.events.send(EngineEvent::LoadFailed { model: model.clone(), reason: reason.to_owned() })?;
        self.close_lane(model, &Failure::EngineLost, Weights::Spoiled)?;
        self.unload(model.clone())
    }
}
