//! Follows the engine's illness, and lets requests leave an engine that is silent.

use std::time::Duration;

use pomona_common::protocol::generation::GenerationEvent;
use pomona_common::protocol::illness::Illness;
use pomona_common::{Failure, FinishReason, Task};

use super::Actor;
use crate::supervisor::process::EngineProgram;

impl Actor {
    pub(super) fn illness(&self) -> Option<Illness> {
        // Without a model, no trial could end the verdict.
        self.diagnosis.illness(self.kill_in(), &self.engine.failures).filter(|_| self.has_models())
    }

    /// Whether a failure of a request that arrives now says nothing against that request.
    pub(super) fn is_in_doubt(&self) -> bool {
        self.engine.failures.exist() || self.kill_in().is_some()
    }

    /// Runs once a second. A silent engine sends no report that would publish the view.
    pub(super) fn review_illness(&mut self) {
        let is_laptop = self.idle_policy.is_laptop(&self.shared.machine);
        let is_paced = self.settings.is_paced(self.is_running_paced_work());
        if is_paced || (is_laptop && self.shared.machine.is_strained()) {
            self.diagnosis.excuse_slowness();
        }

        let is_up = self.status.report().is_some() && !self.models.is_loading();
        self.diagnosis.on_tick(self.illness().is_some(), is_up && self.sequences.is_empty());
        self.follow_illness();
    }

    pub(super) fn follow_illness(&mut self) {
        // A router moves only what is granted.
        if self.kill_in().is_some() {
            self.sequences.grant_all();
        }

        let published = self.shared.view.borrow().illness;
        if self.illness() != published {
            self.publish();
        }
    }

    /// Counts what an event of a client's sequence says about the engine.
    pub(super) fn note_outcome(&mut self, sequence: u64, event: &GenerationEvent) {
        match event {
            GenerationEvent::Granted => self.engine.failures.on_attempt(),
            // An adopted server reports such a failure only while it answers other requests.
            GenerationEvent::Failed(Failure::StepFailed { .. } | Failure::EngineLost)
                if self.engine.program() != EngineProgram::Adopted =>
            {
                self.engine.failures.on_failed_step();
            }
            GenerationEvent::Finished { reason, accounting } => {
                let task = self.sequences.request(sequence).map(|request| &request.task);
                let has_computed = accounting.completion_tokens > 0 || *reason != FinishReason::Cancelled;
                if has_computed && !matches!(task, Some(Task::Copy { .. })) {
                    self.engine.on_answer();
                    self.diagnosis.on_answer();
                }
            }
            _ => {}
        }
    }

    fn kill_in(&self) -> Option<Duration> {
        self.engine.process()?;
        self.health.kill_in(self.status.longest_step())
    }
}
