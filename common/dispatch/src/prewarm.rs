//! Hands work to a peer that then owns it, so that its stream ends at once.

use std::time::Duration;

use pomona_api::{GenerationStream, stop_pair};
use pomona_common::{Accounting, AnswerSource, Failure, FinishReason, GenerationEvent, NodeId, Request};
use pomona_link::Session;
use tokio::sync::mpsc;

use crate::granted_stream::ask;

/// Time limit for the verdict, for which no engine is asked.
const GRANT_TIMEOUT: Duration = Duration::from_secs(10);

/// Sends a [prewarming](pomona_common::Task::Prewarm) to `node`, or to a coordinator for it.
///
/// # Errors
/// The peer has refused it, as older versions do, or is gone.
pub async fn request_prewarm(session: &Session, node: NodeId, request: Request) -> Result<(), Failure> {
    ask(session, node, request, GRANT_TIMEOUT).await?.finish();
    Ok(())
}

/// The stream of work that `node` has taken over.
pub fn taken_over(node: NodeId) -> GenerationStream {
    let (sender, events) = mpsc::channel(1);
    let accounting = Accounting::default();
    // The channel is new, and has room.
    let _ = sender.try_send(GenerationEvent::Finished { reason: FinishReason::Stop, accounting });
    GenerationStream { source: AnswerSource::Node(node), events, stop_handle: stop_pair().0 }
}
