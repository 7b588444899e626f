//! What the page shows of each node every second.

use std::collections::BTreeMap;
use std::future::{Ready, ready};
use std::time::Duration;

use futures_util::future::join_all;
use pomona_admin::overview::{self as api, Flow, NodeOverview, Overview, ShedStep};
use pomona_clocks::wall_s;
use pomona_link::Session;

use super::{Admin, AdminCaller, AdminError, Routes};
use crate::activity::flows::{Dispatched, merge};
use crate::coordinators::raft_link;
use crate::nodes::status;

/// How long the latest requests may name a machine that was removed.
const FORMER_NAME_S: u64 = 7 * 86_400;
/// Twice the longest round trip between coordinators, and less than the time between two polls.
const PEER_TIMEOUT: Duration = Duration::from_millis(500);

pub(super) fn routes() -> Routes {
    Routes::new()
        .add(&api::OVERVIEW, overview)
        .add(&api::SHEDDING, shedding)
        .add(&api::PRESENCE, |admin, [], ()| ready(Ok(admin.presence.borrow().events.clone())))
}

fn shedding(admin: AdminCaller, []: [String; 0], (): ()) -> Ready<Result<Vec<ShedStep>, AdminError>> {
    let steps = admin.shed_history.borrow().clone();
    ready(Ok(steps.into()))
}

async fn overview(admin: AdminCaller, []: [String; 0], (): ()) -> Result<Overview, AdminError> {
    let flows = flows(&admin).await;
    let (backend, now_s) = (&admin.backend, wall_s());
    let state = backend.replica.known();
    let nodes = status::nodes(&state, &backend.sessions, now_s).into_iter().map(|node| {
        let progress = backend.sessions.get(node.id).map(|connected| connected.snapshot().progress.clone());
        let coordinator = state.coordinator_beside(node.id);
        NodeOverview::new(node, progress, coordinator)
    });
    let former = state.revoked.iter().filter(|(_, node)| node.revoked_s + FORMER_NAME_S > now_s);
    Ok(Overview {
        moves: backend.dispatcher.moves.newest_first().into(),
        flows,
        nodes: nodes.collect(),
        former: former.map(|(id, node)| (*id, node.name.clone())).collect(),
    })
}

/// The running answers of the whole cluster.
async fn flows(admin: &Admin) -> Vec<Flow> {
    let state = admin.backend.replica.known();
    let others = state.coordinators.keys().filter(|number| **number != admin.peers.number());
    let sessions: Vec<_> = others.filter_map(|number| admin.peers.session(*number)).collect();
    let of_peers = join_all(sessions.into_iter().map(dispatched_by)).await;
    let mut reported = BTreeMap::new();
    // Without the counts of a slow peer, its answers would pass for local ones.
    if of_peers.iter().all(Option::is_some) {
        for (id, connected) in admin.backend.sessions.all() {
            let report = connected.snapshot().report.clone().filter(|_| connected.is_alive());
            let engine = report.as_ref().and_then(|report| report.engine.as_ref());
            for (class, load) in engine.into_iter().flat_map(|engine| &engine.classes) {
                reported.insert((id, *class), load.running.saturating_add(load.waiting));
            }
        }
    }
    let mut dispatched = admin.peers.flows().dispatched();
    dispatched.extend(of_peers.into_iter().flatten().flatten());
    merge(&dispatched, reported)
}

async fn dispatched_by(peer: Session) -> Option<Vec<Dispatched>> {
    let call = raft_link::call(&peer, raft_link::FLOWS_CODE, &[]);
    let answer = tokio::time::timeout(PEER_TIMEOUT, call).await.ok()?.ok()?;
    serde_json::from_slice(&answer).ok()
}
