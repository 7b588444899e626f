//! The actor's watchdog over its engine: canaries, and the end of a wedged engine.

use pomona_common::protocol::engine::EngineCommand;
use pomona_common::protocol::generation::GenerationEvent;
use pomona_common::{Failure, Generation};
use pomona_node_decide::watchdog::{EngineObservation, Verdict, may_stand};

use crate::supervisor::actor::Actor;

impl Actor {
    /// Kills the engine if it is wedged. The end of its pipe tells when it has exited.
    pub(super) fn watch(&mut self) {
        let shed_level = self.instructions.borrow().shedding.shed_level;
        let seen = EngineObservation {
            works: self
                .sequences
                .any_with_engine(|one| !may_stand(one.class, shed_level, self.pace, self.is_short)),
            loads: self.is_loading(),
            can_sing: !self.view.loaded.is_empty(),
        };
        match self.watchdog.tick(seen) {
            Verdict::Fine => {}
            Verdict::SendCanary => self.send_canary(),
            Verdict::Wedged(why) => self.end_wedged(&why),
        }
    }

    /// Sends a canary: one token, of one model after the other.
    fn send_canary(&mut self) {
        let sequence = self.sequences.next_number();
        let nth = sequence as usize % self.view.loaded.len().max(1);
        let (Some(model), Some(engine)) = (self.view.loaded.iter().nth(nth), &self.engine) else {
            return;
        };
        let generation = Box::new(Generation::canary(self.names.translate(model)));
        if engine.send(EngineCommand::Start { sequence, generation }) {
            self.watchdog.sent(sequence);
        }
    }

    pub(super) fn on_canary(&mut self, event: &GenerationEvent) {
        match event {
            GenerationEvent::Granted
            | GenerationEvent::GrantedBy(_)
            | GenerationEvent::GrantedByCloud(_)
            | GenerationEvent::Text(_)
            | GenerationEvent::Part(_)
            | GenerationEvent::Prompt(_)
            | GenerationEvent::Vectors(_)
            | GenerationEvent::Progress
            | GenerationEvent::Energy(_)
            | GenerationEvent::Reuse(_)
            | GenerationEvent::Looped { .. }
            | GenerationEvent::Chunk(_) => {}
            GenerationEvent::Failed(failure @ (Failure::Internal { .. } | Failure::EngineLost)) => {
                self.end_wedged(&format!("it generates no tokens: {failure}"));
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

    fn end_wedged(&mut self, why: &str) {
        if let Some(engine) = &mut self.engine {
            tracing::error!(why, "the engine is wedged: restarting it");
            engine.kill();
            self.wedged = true;
        }
    }
}
