//! Learns from the times of steps: the scheduler's costs, the machine's steadiness and the speed of prompts.

use std::time::Duration;

use pomona_common::ModelName;
use pomona_common::protocol::engine::{EngineEvent, PromptStep};
use pomona_sched::{Scheduler, Steadiness, Step};

use crate::worker::events::{Clock, Disconnected, Events};
use crate::worker::running::{Finished, Output};

/// Least number of prompt tokens to report: with fewer, the fixed cost of a step dominates.
const MIN_REPORTED_TOKENS: u32 = 128;

#[derive(Debug, Default)]
pub(crate) struct StepTimes {
    steadiness: Steadiness,
    /// Measurement of interactive prompts that is not reported yet.
    prompt: Option<PromptStep>,
}

impl StepTimes {
    /// Notes a step's time on the device, and the time that it `took` with the host's work if it was computed as a whole.
    pub(crate) fn note(
        &mut self,
        step: &Step,
        finished: &Finished,
        took: Duration,
        clock: Clock,
        scheduler: &mut Scheduler,
        events: &Events,
    ) -> Result<(), Disconnected> {
        if finished.is_whole {
            let took = (took - finished.ahead).max(finished.computed);
            scheduler.note_step_time(step, took, |id| finished.outputs[&id].accepted_drafts());
            let accepted = finished.outputs.values().map(Output::accepted_drafts).sum();
            scheduler.note_speed(step, took, accepted, clock.now());
            self.steadiness.note(step, finished.computed, clock.now());
        }
        match step.prompt(finished.computed) {
            Some(prompt) => self.note_prompt(prompt, events),
            None => Ok(()),
        }
    }

    /// Reports the speed of reading prompts, with small chunks of one added up.
    fn note_prompt(&mut self, step: PromptStep, events: &Events) -> Result<(), Disconnected> {
        let step = match self.prompt.take() {
            Some(before) if before.model == step.model && before.context <= step.context => PromptStep {
                tokens: before.tokens + step.tokens,
                took_us: before.took_us + step.took_us,
                ..step
            },
            _ => step,
        };
        if step.tokens < MIN_REPORTED_TOKENS {
            self.prompt = Some(step);
            return Ok(());
        }
        events.send(EngineEvent::Prompt(step))
    }

    pub(crate) fn steadiness_percent(&mut self, now: Duration) -> Option<u32> {
        self.steadiness.percent(now)
    }

    pub(super) fn forget(&mut self, model: &ModelName) {
        self.steadiness.forget(model);
    }
}
