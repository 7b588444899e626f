//! The [prewarmings](pomona_common::Task::Prewarm) that the engine has. They are no sequences of this node, so they
//! keep no model loaded, hold up no switch, and enter no count.

use std::collections::BTreeMap;

use pomona_common::protocol::engine::EngineCommand;
use pomona_common::{Class, FinishReason, GenerationEvent, Request, RequestId};

use super::process::EngineProcess;

/// The requests that they follow, by sequence. The engine bounds their number and their wait.
#[derive(Default)]
pub(super) struct Prewarms(BTreeMap<u64, RequestId>);

impl Prewarms {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn start(&mut self, sequence: u64, request: Request, engine: &EngineProcess) {
        let (id, request) = (request.id, Box::new(Request { class: Class::Batch, ..request }));
        if engine.send(EngineCommand::Start { sequence, request }) {
            self.0.insert(sequence, id);
        }
    }

    /// Returns whether the event is of a prewarming.
    pub(super) fn on_event(&mut self, sequence: u64, event: &GenerationEvent) -> bool {
        let Some(&request) = self.0.get(&sequence) else {
            return false;
        };
        match event {
            GenerationEvent::Finished { reason: FinishReason::Stop | FinishReason::Length, accounting } => {
                let tokens = accounting.prompt_tokens.saturating_sub(accounting.cached_tokens);
                tracing::info!(%request, tokens, "prewarmed the next prompt");
            }
            GenerationEvent::Finished { .. } | GenerationEvent::Failed(_) => {
                tracing::debug!(%request, "dropped a prewarming");
            }
            _ => return true,
        }
        self.0.remove(&sequence);
        true
    }

    /// The engine still sends the last event of each.
    pub(super) fn cancel_all(&self, engine: &EngineProcess) {
        for &sequence in self.0.keys() {
            engine.send(EngineCommand::Cancel { sequence });
        }
    }

    pub(super) fn on_engine_exit(&mut self) {
        self.0.clear();
    }
}
