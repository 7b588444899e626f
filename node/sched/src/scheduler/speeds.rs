//! The speeds that the engine reports for routing.

use std::time::Duration;

use pomona_common::ModelName;
use pomona_common::machine::speed::ModelSpeed;

use super::Scheduler;
use crate::step::Step;

impl Scheduler {
    /// Records the time of a step through all layers, in which so many drafts were `accepted`.
    pub fn note_speed(&mut self, step: &Step, took: Duration, accepted: usize, now: Duration) {
        if let Some(chunks) = self.chunks.get_mut(&step.model) {
            chunks.meter.note(step, chunks.cost, took, accepted, now);
        }
    }

    /// Speeds of a model as measured since its load, without its staging.
    pub fn model_speed(&self, model: &ModelName, now: Duration) -> ModelSpeed {
        let chunks = self.chunks.get(model);
        chunks.map_or_else(ModelSpeed::default, |chunks| chunks.meter.speed(chunks.cost, now))
    }
}
