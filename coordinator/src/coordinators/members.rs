//! Keeps the Raft group's members in line with the records of coordinators, and this coordinator's own record up to
//! date.

use std::net::SocketAddr;
use std::time::Duration;

use pomona_decide::{Command, Reply, next_member_change};
use pomona_raft::Replica;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::coordinators::address::reachable;
use crate::coordinators::peers::Peers;

/// Interval between checks without a change of state: learners catch up, addresses change.
const MEMBER_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Back-off after the cluster has refused this coordinator.
const REFUSAL_BACKOFF: Duration = Duration::from_secs(10);
/// Time limit for committing a change of members, before it is retried.
const MEMBER_CHANGE_TIMEOUT: Duration = Duration::from_secs(5);

/// A coordinator's own record.
#[derive(Debug, Clone)]
pub(crate) struct Announcement {
    pub(crate) name: String,
    pub(crate) laptop: bool,
    /// Address that its endpoint is bound to.
    pub(crate) listens: watch::Receiver<SocketAddr>,
}

/// Changes the members to match the records, while this coordinator leads.
pub(crate) async fn follow_records(replica: Replica, stop: CancellationToken) {
    let mut state = replica.state();
    loop {
        if replica.is_leader() {
            let records = state.borrow_and_update().coordinators.clone();
            if let Some((change, why)) = next_member_change(&records, &replica.members()) {
                tracing::info!(?change, why, "changing coordinator membership");
                match tokio::time::timeout(MEMBER_CHANGE_TIMEOUT, replica.change_members(change)).await {
                    Ok(Ok(())) => continue,
                    Ok(Err(error)) => {
                        tracing::info!(%error, "coordinator membership change failed, and will be retried")
                    }
                    Err(_) => {
                        tracing::warn!(lasting = true, "coordinator membership change is not committed yet")
                    }
                }
            }
        }
        tokio::select! {
            () = pomona_clocks::tick(MEMBER_CHECK_INTERVAL) => {}
            changed = state.changed() => if changed.is_err() { return },
            () = stop.cancelled() => return,
        }
    }
}

/// Keeps this coordinator's record up to date: its address may change at any time.
pub(crate) async fn announce(replica: Replica, own: Announcement, peers: Peers, stop: CancellationToken) {
    loop {
        let next = match announce_once(&replica, &own, &peers).await {
            Some(why) => {
                tracing::warn!(why, lasting = true, "the cluster refused this coordinator's address");
                Instant::now() + REFUSAL_BACKOFF
            }
            None => pomona_clocks::next_tick(MEMBER_CHECK_INTERVAL),
        };
        tokio::select! {
            () = tokio::time::sleep_until(next) => {}
            () = stop.cancelled() => return,
        }
    }
}

/// Updates this coordinator's record if it has changed. Returns the reason for a refusal.
pub(crate) async fn announce_once(replica: &Replica, own: &Announcement, peers: &Peers) -> Option<String> {
    let number = replica.number();
    let listens = *own.listens.borrow();
    let address = reachable(listens, peers.some_peer());
    let command = {
        let state = replica.known();
        let is_said = state
            .coordinators
            .get(&number)
            .is_some_and(|record| record.address == Some(address) && record.laptop == own.laptop);
        if is_said || state.has_removed_coordinator(number) || peers.own_removal().is_known() {
            return None;
        }
        Command::AnnounceCoordinator { number, name: own.name.clone(), laptop: own.laptop, address }
    };
    match replica.write(command).await {
        Ok(Reply::Refused(why)) => Some(why),
        Ok(Reply::Done | Reply::Unchanged) => None,
        Err(error) => {
            tracing::debug!(%error, "address not announced yet");
            None
        }
    }
}
