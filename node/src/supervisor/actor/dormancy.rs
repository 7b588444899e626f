//! Frees the memory of a laptop's unused models, and loads those again that must not stay dormant.

use std::time::Duration;

use pomona_common::ModelName;

use super::Actor;
use crate::supervisor::process::EngineProgram;

impl Actor {
    pub(super) fn review_dormancy(&mut self) {
        for model in self.models.dormant().names() {
            if self.idle_limit(&model).is_none() {
                self.models.dormant().wake(&model);
            }
        }

        let is_short_of_memory = self.shared.machine.is_short_of_memory();
        for model in self.models.loaded().clone() {
            if self.sequences.has_any_for(&model) {
                self.models.dormant().note_use(&model);
            }

            let limit = self.idle_limit(&model);
            if limit.is_some_and(|limit| self.models.dormant().is_due(&model, limit, is_short_of_memory))
                && let Some(engine) = self.engine.process()
            {
                self.models.free(&model, &self.status, engine);
            }
        }
    }

    /// The time after which an unused model becomes dormant; `None` if it has to be loaded.
    fn idle_limit(&self, model: &ModelName) -> Option<Duration> {
        let is_needed = self.engine.program() == EngineProgram::Adopted || self.models.is_updating(model);
        self.idle_policy.limit(model, &self.shared.machine).filter(|_| !is_needed)
    }
}
