//! Shares an endpoint's [`CrashedPrompts`] between its requests.

use std::sync::Arc;

use parking_lot::Mutex;
use pomona_common::protocol::generation::GenerationEvent;
use pomona_common::{Failure, FinishReason, NodeId, Request};
use pomona_routing::CrashedPrompts;
use tokio::time::Instant;

#[derive(Debug, Clone)]
pub(crate) struct Crashes {
    prompts: Arc<Mutex<CrashedPrompts>>,
    began: Instant,
}

impl Default for Crashes {
    fn default() -> Self {
        Self { prompts: Arc::default(), began: Instant::now() }
    }
}

impl Crashes {
    pub(crate) fn admit(&self, request: &Request) -> Result<Vec<NodeId>, Failure> {
        self.prompts.lock().admit(request, self.began.elapsed())
    }

    /// Notes the last event of a request on `node`, and returns the client's.
    pub(crate) fn on_end(&self, request: &Request, node: NodeId, last: GenerationEvent) -> GenerationEvent {
        let (mut prompts, now) = (self.prompts.lock(), self.began.elapsed());
        match last {
            GenerationEvent::Failed(failure) => {
                GenerationEvent::Failed(prompts.on_failure(request, node, failure, now))
            }
            GenerationEvent::Finished { reason, .. } if reason != FinishReason::Cancelled => {
                prompts.on_answer(request, now);
                last
            }
            other => other,
        }
    }
}
