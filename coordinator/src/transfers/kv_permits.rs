//! Vouches for transfers of KV between nodes. Nothing of it is replicated.

#[cfg(test)]
mod tests;

use pomona_common::NodeId;
use pomona_common::protocol::kv_permit::{KvPermit, KvRequest, KvTicket, KvVerdict};
use pomona_common::protocol::stream_request::StreamRequest;
use pomona_decide::{ClusterState, KvRefusal, KvTransfer};

use crate::nodes::sessions::Sessions;
use crate::random;
use pomona_decide::may_dial;

fn refusal(
    state: &ClusterState,
    sessions: &Sessions,
    request: &KvRequest,
    claimant: Option<NodeId>,
    target: NodeId,
) -> Option<KvRefusal> {
    state.refuses_kv(&KvTransfer {
        request,
        target,
        claimant,
        are_connected: [request.source, target].map(|node| sessions.get(node).is_some()),
    })
}

/// Answers a node that wants KV. A transfer that is granted has been announced to its source.
pub(crate) async fn verdict(
    state: &ClusterState,
    sessions: &Sessions,
    target: NodeId,
    request: KvRequest,
) -> KvVerdict {
    let granted = grant(state, sessions, target, request).await;
    granted.unwrap_or_else(KvVerdict::Refused)
}

async fn grant(
    state: &ClusterState,
    sessions: &Sessions,
    target: NodeId,
    mut request: KvRequest,
) -> Result<KvVerdict, String> {
    let connected = |node| sessions.get(node).ok_or_else(|| KvRefusal::Absent(node).to_string());
    let (source, asker) = (connected(request.source)?, connected(target)?);
    // Otherwise it came from the node's own endpoint, or from another coordinator.
    let dispatched = asker.take_kv_request(&request);
    let claimant = dispatched.is_none().then_some(target);
    if let Some(refusal) = refusal(state, sessions, &request, claimant, target) {
        return Err(refusal.to_string());
    }
    if let Some(scope) = dispatched.filter(|_| state.is_rented(target)) {
        request.salt = scope.number();
    }
    let ticket =
        KvTicket { nonce: random().map_err(|error| error.to_string())?, source: request.source, target };
    let order = StreamRequest::ExpectKv(Box::new(KvPermit { ticket, request }));
    let reply = source.call(&order, 1).await;
    let is_port_open = reply.map_err(|why| format!("the source {why}"))? == [1];
    let address = source.gives_at(asker.session.remote_address());
    let address = address.filter(|_| may_dial(state, target, ticket.source));
    Ok(KvVerdict::Granted {
        ticket,
        address: address.filter(|address| is_port_open || address.ip().is_loopback()),
    })
}
