//! Faults of a coordinator that its sessions do not show: it waits to catch up, or its replica differs from this one.
//! The faults are only reported, since no coordinator can know which replica is right.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

use crate::digests::RecentDigests;
use crate::network::RpcKind;
use crate::replica::{PeerHealth, Replica};
use crate::tables::{decode, encode};

/// A catch-up that nothing holds up ends sooner, even after its wait for unknown peers.
const QUIET_CATCH_UP: Duration = Duration::from_secs(10);

#[derive(Debug, Serialize, Deserialize)]
struct HealthReport {
    is_waiting: bool,
    digests: RecentDigests,
    progress: Progress,
}

/// A coordinator's place in Raft at one moment.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct Progress {
    term: u64,
    leads: bool,
    applied: Option<u64>,
    last_index: Option<u64>,
}

impl Progress {
    /// Whether this is a leader whose log lacks entries that another coordinator had applied before. Raft rules that
    /// out, and digests cannot show it, since the two may have no index in common.
    fn lacks_entries_of(self, earlier: Self) -> bool {
        self.leads && earlier.term <= self.term && earlier.applied > self.last_index
    }
}

impl Replica {
    /// Whether this coordinator's catch-up lasts, so that it does not count for a quorum.
    pub fn is_waiting(&self) -> bool {
        self.is_catching_up() && self.started.elapsed() >= QUIET_CATCH_UP
    }

    /// Another coordinator's health, as of the last [`Replica::check_health`].
    pub fn health_of(&self, peer: u64) -> PeerHealth {
        self.peer_health.borrow().get(&peer).cloned().unwrap_or_default()
    }

    /// Asks the connected coordinators for their health.
    pub async fn check_health(&self) {
        let own_before = self.progress();
        let mut answers = JoinSet::new();
        for peer in self.caller.peers() {
            let call = self.caller.call(peer, RpcKind::Health, Vec::new());
            answers.spawn(async move { Some((peer, decode::<HealthReport>(&call.await.ok()?).ok()?)) });
        }

        let mut peer_health = BTreeMap::new();
        while let Some(answer) = answers.join_next().await {
            let Ok(Some((peer, HealthReport { is_waiting, digests, progress }))) = answer else {
                continue;
            };

            let differences =
                if progress.lacks_entries_of(own_before) || self.progress().lacks_entries_of(progress) {
                    vec!["log entries"]
                } else {
                    // Lag neither shows a difference nor ends one.
                    let compared = self.published.digests().differences(&digests);
                    compared.unwrap_or_else(|| self.health_of(peer).differences)
                };
            peer_health.insert(peer, PeerHealth { is_waiting, differences });
        }
        self.peer_health.send_replace(peer_health);
    }

    pub(crate) fn serve_health(&self) -> io::Result<Vec<u8>> {
        let (digests, progress) = (self.published.digests(), self.progress());
        encode(&HealthReport { is_waiting: self.is_waiting(), digests, progress })
    }

    fn progress(&self) -> Progress {
        let metrics = self.metrics();
        Progress {
            term: metrics.current_term,
            leads: metrics.state.is_leader(),
            applied: metrics.last_applied.map(|id| id.index),
            last_index: metrics.last_log_index,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_current_leader_must_have_all_applied_entries() {
        let leader = Progress { term: 5, leads: true, applied: Some(8), last_index: Some(10) };
        let other =
            |term, index| Progress { term, leads: false, applied: Some(index), last_index: Some(index) };

        assert!(leader.lacks_entries_of(other(5, 11)) && leader.lacks_entries_of(other(4, 11)));
        assert!(!leader.lacks_entries_of(other(5, 10)), "it only applies later");
        assert!(!leader.lacks_entries_of(other(6, 11)), "it was deposed");
        assert!(!other(5, 3).lacks_entries_of(leader), "a follower lags");
    }
}
