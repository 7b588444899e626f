//! The cluster's status.

mod clocks;

use std::collections::BTreeMap;
use std::net::SocketAddr;

use pomona_admin::node_state::NodeState;
use pomona_admin::readiness::{UnavailableModel, declined_models, unavailable_models};
use pomona_admin::status::{self as api, ModelStatus, NodeStatus, RaftStatus, Status, TeamEndpoint};
use pomona_api::Backend;
use pomona_clocks::wall_s;
use pomona_common::{ModelName, NodeId};
use pomona_decide::planner::{Rejected, switchable};
use pomona_decide::{
    ClusterState, DialTarget, Ladder, NodeRecord, NodeSignals, Verdict, explain, plan, presence, standing,
};

use super::{AdminCaller, AdminError, Routes, coordinators, last_copies};
use crate::coordinators::address::reachable;
use crate::nodes::connected::Connected;
use crate::nodes::inventory::{inventory, signals};
use crate::nodes::sessions::Sessions;

pub(super) fn routes() -> Routes {
    Routes::new().add(&api::STATUS, status)
}

async fn status(admin: AdminCaller, []: [String; 0], (): ()) -> Result<Status, AdminError> {
    let status = whole(&admin).await;
    Ok(match admin.rented_node() {
        Some(node) => status.restricted_to(node),
        None => status,
    })
}

/// The status with all nodes, which a rented one must not get.
pub(super) async fn whole(admin: &AdminCaller) -> Status {
    let backend = &admin.backend;
    // Readiness and loaded models depend on the caller: a node that refuses other people still answers its owner.
    let origin = admin.origin.node().or_else(|| backend.own_node());
    let (replica, sessions) = (&backend.replica, &backend.sessions);
    let summary = replica.summary();
    let raft = RaftStatus {
        number: replica.number(),
        term: summary.term,
        applied: summary.applied,
        leader: summary.leader,
        leads: replica.is_leader(),
        member: replica.belongs().await,
        stopped: replica.stopped(),
    };
    let (state, now_s) = (replica.known(), wall_s());
    let mut nodes = nodes(&state, sessions, now_s);
    explain_empty_nodes(&mut nodes, &state, sessions, now_s);
    let mut unavailable = unavailable(&nodes, &state, sessions, now_s);
    let declined = declined_models(&state, |model| backend.is_declined(model, origin));
    unavailable.retain(|other| declined.iter().all(|model| model.model != other.model));
    unavailable.extend(declined);
    let mut not_ready = backend.not_ready(origin);
    not_ready.extend(unavailable.iter().map(ToString::to_string));
    let models = state.catalogue.values().map(|model| ModelStatus {
        record: model.clone(),
        task: model.known_task(),
        trained_context: Some(model.context),
        usable_context: backend.usable_context(model, origin),
    });
    let coordinators = coordinators::listed(replica, &admin.peers);
    Status {
        wrong_clocks: clocks::wrong(&coordinators, &nodes),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        cluster: state.cluster,
        raft,
        coordinators,
        plan: state.plan.id,
        nodes,
        models: models.collect(),
        loaded: backend.loaded(origin),
        not_ready,
        unavailable,
        last_copies: last_copies::at_risk(admin),
        restricted: false,
        team: Some(team_endpoint(admin.listening.http())),
        length_refusals: backend.length_refusals(),
    }
}

fn team_endpoint((listens, has_tls): (SocketAddr, bool)) -> TeamEndpoint {
    let scheme = if has_tls { "https" } else { "http" };
    let is_open = !listens.ip().is_loopback();
    TeamEndpoint { url: is_open.then(|| format!("{scheme}://{}/v1", reachable(listens, None))) }
}

/// Every node of the cluster, with its state.
pub(super) fn nodes(state: &ClusterState, sessions: &Sessions, now_s: u64) -> Vec<NodeStatus> {
    let signals = signals(sessions);
    let records = state.nodes.iter();
    records.map(|(id, record)| node(*id, record, state, sessions, &signals, now_s)).collect()
}

fn node(
    id: NodeId,
    record: &NodeRecord,
    state: &ClusterState,
    sessions: &Sessions,
    signals: &BTreeMap<NodeId, NodeSignals>,
    now_s: u64,
) -> NodeStatus {
    let connected = sessions.get(id);
    let connected = connected.as_deref();
    let snapshot = connected.map(Connected::snapshot).unwrap_or_default();
    let chip = snapshot.report.as_ref().map(|report| &report.machine.chip);
    let comfort_watts = chip.and_then(|chip| state.comfort(id, chip));
    let speed = |model: &ModelName| Some((model.clone(), *snapshot.model_speeds.get(model)?));
    let mut node = NodeStatus {
        id,
        name: record.name.clone(),
        role: record.role,
        joined_s: record.joined_s,
        approved: record.approved,
        key: record.key.map(|key| key.to_string()),
        words: record.key.map(|key| key.words()),
        connected: connected.is_some(),
        stopped: connected.is_none() && sessions.was_stopped(id),
        declines: !snapshot.audience.is_team(),
        connected_s: connected.map(|connected| connected.since.elapsed().as_secs()),
        version: connected.map(|connected| connected.version.clone()),
        report_age_ms: snapshot.age().map(|age| age.as_millis() as u64),
        report: snapshot.report.clone(),
        capacity: snapshot.capacity.clone(),
        target: state.plan.nodes.get(&id).cloned(),
        kills_s: record.kills_s.clone(),
        availability: state.availability(id, now_s),
        presence: connected.map_or(presence(record.role, None), |connected| connected.presence(record.role)),
        line: connected.map(|connected| connected.session.line()),
        round_trip_ms: connected.map(|connected| connected.session.round_trip().as_secs_f64() * 1e3),
        address: connected.map(|connected| connected.session.remote_address()),
        dial_address: state.dials.get(&DialTarget::Node(id)).cloned(),
        disk_free_bytes: snapshot.disk_free,
        slept_ms: snapshot.slept_ms,
        lease: state.leases.of_nodes.get(&id).copied(),
        shed: Ladder::present_record(id, signals, state, now_s),
        stalled: standing(id, signals, state, now_s).map(Into::into),
        stalled_s: snapshot.stands_for().map(|time| time.as_secs()),
        speeds: snapshot.speeds,
        model_speeds: state.catalogue.keys().filter_map(speed).collect(),
        prefills: snapshot.facts.prefills.clone(),
        parked: snapshot.facts.parked.clone(),
        comfort_watts,
        state: None,
        state_reason: None,
    };
    node.derive_state();
    node
}

/// Gives each empty node the planner's reason for not placing the most recently used model there.
fn explain_empty_nodes(nodes: &mut [NodeStatus], state: &ClusterState, sessions: &Sessions, now_s: u64) {
    let is_empty = |node: &NodeStatus| node.state == Some(NodeState::Empty);
    if !nodes.iter().any(is_empty) {
        return;
    }
    let model = state.catalogue.keys().max_by_key(|model| state.placement.used_s(model));
    let explanation = model.and_then(|model| explain(state, &inventory(sessions), model, now_s));
    let verdicts = BTreeMap::from_iter(explanation.into_iter().flat_map(|explanation| explanation.nodes));
    for node in nodes.iter_mut().filter(|node| is_empty(node)) {
        node.state_reason = Some(match (model, verdicts.get(&node.id)) {
            (None, _) => "the cluster has no model yet: `pomona model pull OWNER/MODEL` adds one".to_owned(),
            // The planner's own remedies need an operator.
            (
                Some(model),
                Some(Verdict::Cannot(Rejected::NotCopied | Rejected::NotInDemand | Rejected::CopyNotDue)),
            ) => {
                format!("{model} is not placed on it: `pomona pull {model}` there copies it")
            }
            (Some(model), Some(Verdict::Cannot(why))) => {
                format!("{model} is not placed on it: {why} (`pomona plan explain {model}`)")
            }
            (Some(model), _) => format!(
                "{model} needs no further replica: `pomona model place {model} --pin {}` places one here",
                pomona_admin::shell_word(&node.name)
            ),
        });
    }
}

fn unavailable(
    nodes: &[NodeStatus],
    state: &ClusterState,
    sessions: &Sessions,
    now_s: u64,
) -> Vec<UnavailableModel> {
    let connected = Vec::from_iter(nodes.iter().filter_map(|node| Some((node.id, node.report.as_deref()?))));
    // Made at the first use: usually every expected model is loaded.
    let mut trial = None;
    unavailable_models(state, &connected, now_s, |model| {
        let (requested, inventory) = trial.get_or_insert_with(|| (state.clone(), inventory(sessions)));
        requested.placement.used_s.clone_from(&state.placement.used_s);
        requested.placement.used_s.insert(model.clone(), now_s);
        requested.stops.clone_from(&state.stops);
        requested.stops.remove(model);
        let why = plan(requested, inventory, now_s).unplaced.remove(model)?;
        switchable(requested, inventory, [model], now_s).is_empty().then_some(why)
    })
}
