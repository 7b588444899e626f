//! Waits a moment until the other machines confirm a withdrawal, and names the rest. A connection proves nothing, since
//! it outlasts a cut by some seconds.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use pomona_admin::withdrawal::{Unconfirmed, Withdrawal};
use pomona_common::{MachineRole, ModelName, NodeId};
use pomona_decide::ClusterState;
use tokio::time::{Instant, sleep, timeout};

use super::AdminCaller;
use crate::coordinators::raft_link;
use crate::nodes::snapshot::Snapshot;
use pomona_decide::is_of_team;

const TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// After a change of a key. `before` is the state without it, and no node is sent a key that has not changed.
pub(super) async fn of_key<T>(admin: &AdminCaller, before: &ClusterState, outcome: T) -> Withdrawal<T> {
    let state = admin.backend.replica.known();
    let position = before.position(before.recent.index());
    let is_unchanged = state.keys.keys == before.keys.keys;

    let holders = state.nodes.iter().filter(|(id, record)| record.approved && is_of_team(&state, **id));
    let has_confirmed = |node: &Snapshot| {
        !node.facts.has_unsaved_keys && (is_unchanged || node.facts.keys_position > Some(position))
    };
    let unconfirmed = unconfirmed(admin, holders.map(|(id, _)| *id).collect(), has_confirmed).await;
    Withdrawal { outcome, unconfirmed }
}

/// After a model has become private. A rented node that was to hold it confirms by a later report.
pub(super) async fn of_model(admin: &AdminCaller, before: &ClusterState, model: &ModelName) -> Unconfirmed {
    let began = Instant::now();
    let holders =
        before.nodes.keys().filter(|id| before.is_rented(**id) && before.is_planned_on(model, **id));
    let has_reported = |node: &Snapshot| node.age().is_some_and(|age| age < began.elapsed());
    unconfirmed(admin, holders.copied().collect(), has_reported).await
}

async fn unconfirmed(
    admin: &AdminCaller,
    nodes: Vec<NodeId>,
    has_confirmed: impl Fn(&Snapshot) -> bool,
) -> Unconfirmed {
    let (state, sessions) = (admin.backend.replica.known(), &admin.backend.sessions);

    let others = state.coordinators.iter().filter(|(number, _)| **number != admin.peers.number());
    let coordinators = join_all(others.map(async |(number, record)| {
        let has_confirmed = timeout(TIMEOUT, has_applied(admin, *number)).await.unwrap_or(false);
        (!has_confirmed).then(|| record.name.clone())
    }));
    let is_open = |id: &NodeId| sessions.get(*id).map(|node| !has_confirmed(&node.snapshot()));
    let connected_nodes = timeout(TIMEOUT, async {
        while nodes.iter().any(|id| is_open(id) == Some(true)) {
            sleep(POLL_INTERVAL).await;
        }
    });
    let (coordinators, _) = tokio::join!(coordinators, connected_nodes);

    let mut machines: BTreeSet<String> = coordinators.into_iter().flatten().collect();
    let mut absent_laptops = BTreeSet::new();
    for (id, record) in state.nodes.iter().filter(|(id, _)| nodes.contains(id)) {
        match is_open(id) {
            Some(false) => {}
            None if record.role == MachineRole::Laptop => _ = absent_laptops.insert(record.name.clone()),
            Some(true) | None => _ = machines.insert(record.name.clone()),
        }
    }
    Unconfirmed {
        absent_laptops: absent_laptops.difference(&machines).cloned().collect(),
        machines: machines.into_iter().collect(),
    }
}

/// A coordinator that reads with a quorum has applied all that was committed before.
async fn has_applied(admin: &AdminCaller, number: u64) -> bool {
    match admin.peers.session(number) {
        Some(session) => raft_link::has_quorum(&session).await,
        None => false,
    }
}
