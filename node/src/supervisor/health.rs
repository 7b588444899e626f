//! The watchdog over a running engine, and its canaries.

use std::time::Duration;

use pomona_common::protocol::engine::{EngineCommand, EngineEvent};
use pomona_common::protocol::generation::GenerationEvent;
use pomona_common::{Failure, Request};
use pomona_node_decide::Watchdog;
use pomona_node_decide::watchdog::{EngineObservation, Verdict};

use super::engine::Engine;
use super::models::Models;
use super::sequences::Sequences;
use super::settings::Settings;

/// The health of one run of the engine.
#[derive(Default)]
pub(super) struct Health {
    watchdog: Watchdog,
}

impl Health {
    /// Notes the signs of life in an event.
    pub(super) fn observe(&mut self, event: &EngineEvent) {
        self.watchdog.heard();
        match event {
            EngineEvent::Report(readings) => self.watchdog.progress(readings.progress),
            EngineEvent::Ready(build) => self.watchdog.ready(&build.backend),
            EngineEvent::Sequence { sequence, .. } if !self.is_canary(*sequence) => self.watchdog.worked(),
            EngineEvent::Loaded { .. } | EngineEvent::Unloaded(_) => self.watchdog.worked(),
            _ => {}
        }
    }

    pub(super) fn wants_laptops_report(&self) -> bool {
        self.watchdog.wants_laptops_report()
    }

    pub(super) fn on_report_asked(&mut self) {
        self.watchdog.asked();
    }

    /// The time until the kill, if the engine is silent.
    pub(super) fn kill_in(&self, longest_step: Duration) -> Option<Duration> {
        self.watchdog.kill_in(longest_step)
    }

    /// Sends a canary if one is due, or kills the engine if it is wedged.
    pub(super) fn on_tick(
        &mut self,
        engine: &mut Engine,
        sequences: &mut Sequences,
        models: &Models,
        settings: &Settings,
        is_laptop: bool,
    ) {
        // A stage may wait for the one before it without any step.
        let works = sequences
            .with_engine()
            .any(|request| request.task.stage().is_none() && !settings.may_stand(request.class));
        let seen = EngineObservation {
            works,
            loads: models.is_loading() || models.is_loading_second(),
            can_sing: !models.loaded().is_empty(),
            checks_once: is_laptop,
        };
        match self.watchdog.tick(seen) {
            Verdict::Fine => {}
            Verdict::SendCanary => self.send_canary(sequences.next_number(), models, engine),
            Verdict::Wedged(why) => engine.kill_wedged(&why),
        }
    }

    pub(super) fn is_canary(&self, sequence: u64) -> bool {
        self.watchdog.is_canary(sequence)
    }

    pub(super) fn on_canary_event(&mut self, event: &GenerationEvent, engine: &mut Engine, models: &Models) {
        match event {
            GenerationEvent::Granted
            | GenerationEvent::GrantedBy(_)
            | GenerationEvent::GrantedByCloud(_)
            | GenerationEvent::Text(_)
            | GenerationEvent::Part(_)
            | GenerationEvent::Prompt(_)
            | GenerationEvent::Vectors(_)
            | GenerationEvent::Progress
            | GenerationEvent::Prefill { .. }
            | GenerationEvent::Parked { .. }
            | GenerationEvent::Energy(_)
            | GenerationEvent::Reuse(_)
            | GenerationEvent::Looped { .. }
            | GenerationEvent::AwaitsStages
            | GenerationEvent::Chunk(_) => {}
            // It has met spoiled weights, whose remedy is under way.
            GenerationEvent::Failed(Failure::EngineLost) if models.is_any_reloading() => {
                self.watchdog.answered()
            }
            GenerationEvent::Failed(
                failure @ (Failure::Internal { .. } | Failure::SpoiledAnswer | Failure::EngineLost),
            ) => {
                engine.kill_wedged(&format!("it generates no tokens: {failure}"));
            }
            // The model's weights or the chip are at fault, so a new engine would fail in the same way.
            GenerationEvent::Failed(failure @ Failure::StepFailed { .. }) => {
                tracing::error!(%failure, "the engine's health check failed");
                self.watchdog.answered();
            }
            // A refusal is a decision: the model was unloaded, or has no room. The engine lives.
            GenerationEvent::Finished { .. } | GenerationEvent::Failed(_) => self.watchdog.answered(),
        }
    }

    /// Asks for one token, of one model after the other.
    fn send_canary(&mut self, sequence: u64, models: &Models, engine: &Engine) {
        let loaded = models.loaded();
        let nth = sequence as usize % loaded.len().max(1);
        if let Some(model) = loaded.iter().nth(nth)
            && let Some(process) = engine.process()
        {
            let request = Box::new(Request::canary(models.name_in_engine(model)));
            if process.send(EngineCommand::Start { sequence, request }) {
                self.watchdog.sent(sequence);
            }
        }
    }
}
