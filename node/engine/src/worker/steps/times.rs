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
        let took = took.saturating_sub(finished.ahead).max(finished.computed);
        if finished.is_whole {
            scheduler.note_step_time(step, took, |id| finished.outputs[&id].accepted_drafts());
        }
        // A chip may lower its clock between rests, which says nothing of the machine's speed.
        if scheduler.paces_agents() {
            return Ok(());
        }
        if finished.is_whole {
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

#[cfg(test)]
mod tests {
    use pomona_common::protocol::engine::{EngineCommand, ModelOptions};
    use pomona_common::{ClassReason, Request, Sampling};

    use crate::runtime::backend::Backend;
    use crate::runtime::emulation::Emulation;
    use crate::runtime::timeline::{self, simulated};
    use crate::worker::harness::{Engine, letters, model_name, request, with_long_context};

    /// Whether the prefill and the decoding are measured; `None` if the model is not reported.
    fn measured(engine: &Engine) -> Option<[bool; 2]> {
        let worker = &engine.worker;
        let speeds = worker.models.speeds(&worker.scheduler, worker.clock.now());
        let speed = speeds.get(&model_name())?;
        Some([speed.prefill_ns_per_token, speed.decode_ns_per_token].map(|ns| ns > Some(0)))
    }

    #[test]
    fn a_paced_agent_gets_its_share_of_a_gpu_and_measures_no_speed() {
        const TOKENS: u32 = 100;
        let folder = with_long_context("plain");
        let runs = [(ClassReason::Default, 0.25, false), (ClassReason::Client, 1.0, true)];
        let answers = runs.map(|(class_reason, expected, measures)| {
            simulated::start();
            let mut engine = Engine::on(Backend::emulated(Emulation::default()), false);
            engine.load(folder.path(), ModelOptions::default()).unwrap();
            engine.worker.change_settings(|settings| settings.agent_pace = 25);
            let asked =
                Request { class_reason, max_tokens: TOKENS, ..request(&letters(3), Sampling::greedy()) };
            let began = timeline::now();
            let answer = engine.run(vec![asked]).remove(0);
            let share = (TOKENS * simulated::STEP).div_duration_f64(timeline::now() - began);
            assert!((share / expected - 1.0).abs() < 0.05, "{class_reason:?}: {share}");
            assert_eq!(measured(&engine), Some([false, measures]), "{class_reason:?}");
            answer.tokens
        });
        assert_eq!(answers[0], answers[1]);
    }

    #[test]
    fn one_answer_measures_both_speeds_and_a_new_load_forgets_them() {
        let folder = with_long_context("plain");
        for pipelines in [false, true] {
            let mut engine = Engine::new(folder.path(), false, pipelines);
            assert_eq!(measured(&engine), Some([false; 2]));
            engine.run(vec![request(&letters(1200), Sampling::greedy())]);
            assert_eq!(measured(&engine), Some([true; 2]), "pipelines: {pipelines}");
            let unload = EngineCommand::Unload(model_name());
            engine.worker.handle_command(unload).unwrap();
            assert_eq!(measured(&engine), None);
            engine.load(folder.path(), ModelOptions::default()).unwrap();
            assert_eq!(measured(&engine), Some([false; 2]));
        }
    }
}
