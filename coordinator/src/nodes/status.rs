//! The state of every member, and the models that cannot answer. The status, the page and the metrics share them.

use std::collections::BTreeMap;

use pomona_admin::gates::OpenGate;
use pomona_admin::readiness::{UnavailableModel, declined_models, unavailable_models};
use pomona_admin::status::NodeStatus;
use pomona_common::machine::report::Thermal;
use pomona_common::protocol::illness::Illness;
use pomona_common::{ModelName, NodeId};
use pomona_decide::planner::switchable;
use pomona_decide::{ClusterState, DialTarget, Ladder, NodeRecord, NodeSignals, plan, presence, standing};

use crate::nodes::connected::Connected;
use crate::nodes::inventory::{inventory, signals};
use crate::nodes::sessions::Sessions;
use crate::nodes::snapshot::Snapshot;

/// Every node of the cluster, with its state.
pub(crate) fn nodes(state: &ClusterState, sessions: &Sessions, now_s: u64) -> Vec<NodeStatus> {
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
    let snapshot = connected.map_or_default(Connected::snapshot);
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
        refused: connected.is_none() && sessions.is_outdated(id),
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
        loading: snapshot.progress.iter().filter(|one| !one.is_copy).map(|one| one.model.clone()).collect(),
        dormant: snapshot.facts.dormant.iter().cloned().collect(),
        folder_problem: snapshot.store.folder_problem.clone(),
        unreadable: snapshot.store.unreadable.iter().cloned().collect(),
        old_versions: snapshot.old_versions(state),
        keys_save_error: snapshot.facts.keys_save_error.clone(),
        plain_http_port: snapshot.facts.plain_http_port,
        selftest_problem: snapshot.facts.selftest_problem.clone(),
        illness: snapshot.facts.illness.map(|illness| illness.symptom),
        gpu_limits: snapshot.facts.gpu_limits.clone(),
        gates: OpenGate::of_node(state, id).collect(),
        comfort_watts,
        state: None,
        state_reason: None,
    };
    node.derive_state();
    node
}

/// Completes a sentence about the node that an answer has left. `reported` is `None` if the node has no session.
pub(crate) fn reason_for_move(
    state: &ClusterState,
    node: NodeId,
    reported: Option<&Snapshot>,
) -> Option<&'static str> {
    let Some(reported) = reported else {
        return Some("was lost");
    };
    let is_hot = reported.report.as_ref().is_some_and(|report| {
        let power = report.machine.power.value().zip(state.comfort(node, &report.machine.chip));
        matches!(report.machine.thermal.value(), Some(Thermal::Serious | Thermal::Critical))
            || power.is_some_and(|(watts, budget)| watts.get() > budget.get())
    });

    let reasons = [
        (state.availability(node, pomona_clocks::wall_s()).is_draining(), "was being drained"),
        (reported.facts.illness.is_some_and(Illness::is_unwell), "was unwell"),
        (is_hot, "was hot"),
        (state.sheds(node), "was overloaded"),
        (!reported.audience.is_team(), "declined other people's requests"),
    ];
    reasons.into_iter().find_map(|(holds, reason)| holds.then_some(reason))
}

/// The models that are expected to answer a client, but cannot.
pub(crate) fn unavailable(
    nodes: &[NodeStatus],
    state: &ClusterState,
    sessions: &Sessions,
    now_s: u64,
    is_declined: impl Fn(&ModelName) -> bool,
) -> Vec<UnavailableModel> {
    let connected: Vec<_> =
        nodes.iter().filter_map(|node| Some((node.id, node.report.as_deref()?))).collect();
    let refused = Vec::from_iter(nodes.iter().filter(|node| node.refused).map(|node| node.id));
    // Made at the first use: usually every expected model is loaded.
    let mut trial = None;
    let mut unavailable = unavailable_models(state, &connected, &refused, now_s, |model| {
        let (requested, inventory) = trial.get_or_insert_with(|| (state.clone(), inventory(sessions)));
        requested.placement.used_s.clone_from(&state.placement.used_s);
        requested.placement.used_s.insert(model.clone(), now_s);
        requested.stops.clone_from(&state.stops);
        requested.stops.remove(model);
        let why = plan(requested, inventory, now_s).unplaced.remove(model)?;
        switchable(requested, inventory, [model], now_s).is_empty().then_some(why)
    });

    let declined = declined_models(state, is_declined);
    unavailable.retain(|other| declined.iter().all(|model| model.model != other.model));
    unavailable.extend(declined);
    unavailable
}
