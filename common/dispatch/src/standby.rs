//! Sends a standby copy's request to a peer, and waits for its end.

use std::time::Duration;

use pomona_common::protocol::generation::GenerationEvent;
use pomona_common::{Accounting, Failure, FinishReason, NodeId, Request, limits};
use pomona_link::Session;
use tokio::time::timeout;

use crate::granted_stream::{GrantedStream, request_from_node};

/// Time limit for the grant. No client waits for it, and an engine gives it only after its running slice.
const GRANT_TIMEOUT: Duration = Duration::from_secs(30);

/// Runs a [copy](pomona_common::Task::Copy) at a peer. Dropping the future cancels it there.
///
/// # Errors
/// The peer has refused or failed it, is gone, or takes too long.
pub async fn request_copy(
    session: &Session,
    node: NodeId,
    request: Request,
) -> Result<(FinishReason, Accounting), Failure> {
    let stream = request_from_node(session, node, request, GRANT_TIMEOUT).await?;
    let ended = timeout(limits::KV_TRANSFER_TIME, read_to_end(stream)).await;
    ended.map_err(|_| timed_out(limits::KV_TRANSFER_TIME))?
}

async fn read_to_end(mut stream: GrantedStream) -> Result<(FinishReason, Accounting), Failure> {
    loop {
        let event = timeout(limits::KV_TRANSFER_STALL, stream.next()).await;
        match event.map_err(|_| timed_out(limits::KV_TRANSFER_STALL))? {
            Some(GenerationEvent::Finished { reason, accounting }) => {
                stream.finish();
                return Ok((reason, accounting));
            }
            Some(GenerationEvent::Failed(failure)) => return Err(failure),
            Some(_) => {}
            None => return Err(Failure::NodeLost),
        }
    }
}

fn timed_out(limit: Duration) -> Failure {
    Failure::TimedOut { limit_s: limit.as_secs() }
}
