//! Keeps a coordinator's Mac awake while others depend on it. Followers stay awake too: the leader needs their votes.

use std::net::SocketAddr;

use pomona_common::machine::awake::Duties;
use pomona_decide::ClusterState;
use pomona_raft::Replica;

use crate::ports::listening::Listening;

/// Never returns. `node_http` is where a node on this machine serves `/v1`.
pub(crate) async fn run(replica: Replica, listening: Listening, node_http: SocketAddr) {
    pomona_clocks::keep_awake(|| {
        let is_open = [node_http, listening.http().0].iter().any(|address| !address.ip().is_loopback());
        duties(&replica.known(), replica.number(), is_open, pomona_clocks::wall_s()).keep_awake()
    })
    .await;
}

fn duties(state: &ClusterState, number: u64, is_open: bool, now_s: u64) -> Duties {
    let has_others = state.coordinators.keys().any(|other| *other != number)
        || state.nodes.keys().any(|node| state.coordinator_beside(*node) != Some(number));
    let is_joinable = state.tokens.values().any(|token| token.used_by.is_none() && token.expires_s > now_s);
    Duties {
        role: None,
        is_coordinator: !state.has_removed_coordinator(number),
        is_shared: is_open || has_others || is_joinable,
        has_work: state.batches.jobs.values().any(|job| !job.status.has_ended()),
    }
}

#[cfg(test)]
mod tests {
    use pomona_common::{ClusterId, KeyPrint, NodeId};
    use pomona_decide::{Command, NodeRecord, apply};

    use super::*;

    fn lone_mac() -> ClusterState {
        let mut state = ClusterState::default();
        apply(&mut state, &Command::Found(ClusterId::from_bits(1)));
        state.nodes.insert(NodeId::from_bits(1), NodeRecord::default());
        state
    }

    #[test]
    fn a_coordinator_stays_awake_for_other_machines_and_for_clients() {
        let is_awake = |state: &ClusterState, is_open| duties(state, 1, is_open, 0).keep_awake();
        assert!(!is_awake(&lone_mac(), false));
        assert!(is_awake(&lone_mac(), true));

        let mut with_node = lone_mac();
        let joined = NodeRecord { key: Some(KeyPrint([1; 32])), ..NodeRecord::default() };
        with_node.nodes.insert(NodeId::from_bits(2), joined);
        assert!(is_awake(&with_node, false));

        let mut with_coordinator = lone_mac();
        let second = with_coordinator.coordinators[&1].clone();
        with_coordinator.coordinators.insert(2, second);
        with_coordinator.last_coordinator = 2;
        assert!(is_awake(&with_coordinator, false));

        with_coordinator.coordinators.remove(&1);
        assert!(!is_awake(&with_coordinator, false), "it was removed");
    }
}
