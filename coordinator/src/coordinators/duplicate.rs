//! Detects two processes that run as the same coordinator, as when one backup was restored on two machines.

use std::net::SocketAddr;
use std::time::Duration;

use pomona_link::{Endpoint, Purpose, Session};
use pomona_raft::{Replica, RpcKind};
use tokio::time::timeout;

use crate::coordinators::raft_link;

/// A process that does not answer within this time counts as gone.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// The recorded address of a restored coordinator, if another process answers there under its number. Call it before
/// this one accepts sessions.
pub(crate) async fn find_original(endpoint: &Endpoint, replica: &Replica) -> Option<SocketAddr> {
    if !replica.is_restored() {
        return None;
    }

    let address = replica.known().coordinators.get(&replica.number())?.address?;
    let session = timeout(PROBE_TIMEOUT, endpoint.dial(address, Purpose::Raft)).await.ok()?.ok()?;
    session.close("it was only a probe");
    (session.peer().role.coordinator() == Some(replica.number())).then_some(address)
}

/// Whether two sessions lead to different running processes. One machine may have several addresses.
pub(crate) async fn are_different_processes(first: &Session, second: &Session) -> bool {
    if first.remote_address() == second.remote_address() {
        return false;
    }
    let instances = tokio::join!(instance(first), instance(second));
    matches!(instances, (Some(first), Some(second)) if first != second)
}

async fn instance(session: &Session) -> Option<Vec<u8>> {
    let answer =
        timeout(PROBE_TIMEOUT, raft_link::call(session, raft_link::code(RpcKind::Instance), &[])).await;
    answer.ok()?.ok()
}
