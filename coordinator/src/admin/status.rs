//! The cluster's status.

mod attention;
mod busiest_caller;
mod clocks;
mod endings;

use std::collections::BTreeMap;

use pomona_admin::attention::{ATTENTION, Attention};
use pomona_admin::node_state::NodeState;
use pomona_admin::status::{
    self as api, ModelStatus, NodeAhead, NodeStatus, RaftStatus, Status, TeamEndpoint, UnlistedModel,
};
use pomona_api::Backend;
use pomona_clocks::wall_s;
use pomona_common::ModelRecord;
use pomona_decide::planner::Rejected;
use pomona_decide::{ClusterState, Verdict, explain};
use pomona_raft::Replica;

use super::{AdminCaller, AdminError, Routes, coordinators, last_copies};
use crate::coordinators::address::reachable;
use crate::nodes::inventory::inventory;
use crate::nodes::sessions::Sessions;
use crate::nodes::status::{nodes, unavailable};
use crate::nodes::{private_names, unpublished};
use endings::KeyUses;
use pomona_decide::is_of_team;

pub(super) fn routes() -> Routes {
    let uses = KeyUses::default();
    let for_status = uses.clone();
    Routes::new()
        .add(&api::STATUS, move |admin, [], ()| status(admin, for_status.clone()))
        .add(&ATTENTION, move |admin, [], ()| list_attention(admin, uses.clone()))
}

async fn list_attention(admin: AdminCaller, uses: KeyUses) -> Result<Attention, AdminError> {
    Ok(attention::find(&admin, &whole(&admin).await, &uses).await)
}

async fn status(admin: AdminCaller, uses: KeyUses) -> Result<Status, AdminError> {
    let mut status = whole(&admin).await;
    status.attention = attention::find(&admin, &status, &uses).await.items;

    Ok(match admin.rented_node() {
        Some(node) => status.restricted_to(node),
        None => status,
    })
}

/// The status with all nodes, which a rented one must not get.
async fn whole(admin: &AdminCaller) -> Status {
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
        member: replica.belongs().await && !backend.removal.is_known(),
        removed_by: backend.removal.state().told_by(),
        stopped: replica.stopped(),
    };
    let (state, now_s) = (replica.known(), wall_s());
    let mut nodes = nodes(&state, sessions, now_s);
    explain_empty_nodes(&mut nodes, &state, sessions, now_s);
    let unavailable =
        unavailable(&nodes, &state, sessions, now_s, |model| backend.is_declined(model, origin));
    let mut not_ready = backend.not_ready(origin);
    not_ready.extend(unavailable.iter().filter(|_| backend.suspension().is_none()).map(ToString::to_string));
    let not_public = unpublished::not_public(&state, sessions);
    let models = state.catalogue.values().map(|model| ModelStatus {
        record: model.clone(),
        task: model.known_task(),
        trained_context: Some(model.context),
        usable_context: backend.usable_context(model, origin),
        fingerprint: fingerprint(admin, model),
        is_public: !not_public.contains(&model.name),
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
        team: Some(team_endpoint(admin)),
        length_refusals: backend.length_refusals(),
        full_ledger: admin.peers.ledger().full_folder(),
        unpublished: unpublished::kept_off_rented(&state, sessions),
        unlisted: unlisted(&state, sessions),
        busiest_caller: busiest_caller::find(admin, &state),
        removed_but_running: admin.peers.removed_but_running(),
        nodes_ahead: nodes_ahead(replica, sessions),
        attention: Vec::new(),
    }
}

/// Only a leader with a quorum has every change, so any other coordinator may rightly be behind.
fn nodes_ahead(replica: &Replica, sessions: &Sessions) -> Vec<NodeAhead> {
    if !replica.is_leader() || !replica.has_working_leader() {
        return Vec::new();
    }

    let state = replica.known();
    let position = state.position(state.recent.index());
    let of_team = sessions.all().into_iter().filter(|(id, _)| is_of_team(&state, *id));
    of_team
        .filter_map(|(id, connected)| {
            let for_s = connected.snapshot().ahead_for(position)?.as_secs();
            Some(NodeAhead { name: state.node_name(id), for_s })
        })
        .collect()
}

pub(super) fn team_endpoint(admin: &AdminCaller) -> TeamEndpoint {
    let (listens, has_tls) = admin.listening.http();
    let scheme = if has_tls { "https" } else { "http" };
    let own = (!listens.ip().is_loopback()).then(|| format!("{scheme}://{}/v1", reachable(listens, None)));
    let passes_own_on =
        admin.peers.served().own_offer.lock().as_ref().is_some_and(|offer| offer.is_passed_on);

    let offers = admin.peers.offers(&admin.backend.replica).into_iter();
    let (mut others, last_known): (BTreeMap<_, _>, BTreeMap<_, _>) =
        offers.partition(|(number, _)| admin.peers.session(*number).is_some());
    let state = admin.backend.replica.known();
    let mut silent = state.coordinators.clone();
    silent.retain(|number, _| *number != admin.peers.number() && !others.contains_key(number));

    others.retain(|_, offer| offer.is_open);
    let is_passed_on = passes_own_on || others.values().any(|offer| offer.is_passed_on);

    let urls: Vec<String> = own.into_iter().chain(others.into_values().map(|offer| offer.url)).collect();
    let were_open = last_known.into_iter().filter(|(_, offer)| offer.is_open);
    let down = were_open
        .filter_map(|(number, offer)| Some((silent.get(&number)?.name.clone(), offer.url)))
        .collect();
    let unknown_on = silent.into_values().map(|record| record.name).collect();
    TeamEndpoint {
        url: urls.first().cloned(),
        urls,
        is_passed_on,
        unknown_on,
        down,
        has_keys: !state.keys.keys.is_empty(),
    }
}

/// Gives each empty node the planner's reason for not placing the most recently used model there.
fn explain_empty_nodes(nodes: &mut [NodeStatus], state: &ClusterState, sessions: &Sessions, now_s: u64) {
    let is_empty = |node: &NodeStatus| node.state == Some(NodeState::Empty);
    if !nodes.iter().any(is_empty) {
        return;
    }
    let model = state.catalogue.keys().max_by_key(|model| state.placement.used_s(model));
    let explanation = model.and_then(|model| explain(state, &inventory(sessions), model, now_s));
    let verdicts: BTreeMap<_, _> =
        explanation.into_iter().flat_map(|explanation| explanation.nodes).collect();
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

/// The fingerprint that the holder with the latest copy of the catalogue's version reports.
fn fingerprint(admin: &super::Admin, model: &ModelRecord) -> Option<String> {
    let reported = admin.backend.sessions.all().into_values().filter_map(|node| {
        let snapshot = node.snapshot();
        let own = snapshot.stored_as(&model.name).filter(|own| own.digests == model.digests)?;
        Some((own.created_s, snapshot.store.fingerprints.get(&model.name)?.clone()))
    });
    reported.max().map(|(_, fingerprint)| fingerprint)
}

/// The models of the team's nodes that stay out of the catalogue for a private name.
fn unlisted(state: &ClusterState, sessions: &Sessions) -> Vec<UnlistedModel> {
    let mut found = Vec::new();
    for (node, connected) in sessions.all().into_iter().filter(|(node, _)| is_of_team(state, *node)) {
        found.extend(connected.snapshot().stored.iter().filter_map(|record| {
            let private_model = private_names::hidden_by(state, &record.name)?;
            Some(UnlistedModel { model: record.name.clone(), node: state.node_name(node), private_model })
        }));
    }
    found
}
