//! Copies a model of the cluster to one node at its own request. Only this coordinator has the order, and
//! the caller repeats its request until the copy has arrived, so no state is replicated.

use pomona_admin::models::{self as api, CopyRequest, NodeProgress, Pull, Stage};
use pomona_clocks::wall_s;
use pomona_common::{ModelName, ModelRecord, NodeId};
use pomona_decide::planner::{Rejected, admit_own_copy, policy_allows_copy};
use pomona_decide::{ClusterState, Replicas};

use super::audit::record_action;
use super::membership::find;
use super::pulls::{copying_stage, progress};
use super::{Admin, AdminCaller, AdminError, Routes, bad_request, conflict, not_found, unavailable};
use crate::nodes::connected::Connected;
use crate::nodes::inventory::inventory;
use crate::nodes::order_book::Requester;

pub(super) fn routes() -> Routes {
    Routes::new().add(&api::COPY_TO_NODE, copy)
}

async fn copy(
    admin: AdminCaller,
    [node, name]: [String; 2],
    request: CopyRequest,
) -> Result<NodeProgress, AdminError> {
    let model: ModelName = name.parse().map_err(bad_request)?;
    let id = find(&admin, &node).await?;
    let state = admin.backend.replica.known();
    let node = state.node_name(id);
    // No other names: a rented machine does not know the catalogue.
    let is_hidden = admin.rented_node().is_some() && state.clouds.is_private(&model);
    let record = state.catalogue.get(&model).filter(|_| !is_hidden);
    let record = record.ok_or_else(|| not_found(format!("the cluster has no model `{model}`")))?;
    let refused = |rejected: Rejected| match rejected {
        Rejected::NotStored => unavailable(format!(
            "no connected machine can supply {model}: pull it from its source, or again when `pomona nodes` shows its holder"
        )),
        rejected => conflict(format!("{model} is not copied to {node}: {rejected}")),
    };
    let requested = admin.backend.sessions.requested_copies(id, Requester::Owner);
    let connected = admin.backend.sessions.get(id);
    let Some(connected) = connected.filter(|connected| connected.snapshot().report.is_some()) else {
        let reason = "its node is not connected";
        let stage = if requested.contains(&model) { Stage::waiting(reason) } else { blocked(reason) };
        return Ok(NodeProgress { node, stage });
    };
    // Another coordinator may have ordered it.
    let snapshot = connected.snapshot();
    let has_begun = snapshot.facts.interrupted_copies.contains(&model)
        || snapshot.progress_of(&model).is_some_and(|running| running.is_copy);
    // An update is checked each time, since its test load may fail.
    if (requested.contains(&model) || has_begun) && snapshot.stored_as(&model).is_none() {
        policy_allows_copy(&state, id, &model).map_err(refused)?;
    } else {
        let others = requested.iter().filter_map(|name| state.catalogue.get(name));
        let reserved = others.map(|other| other.disk_bytes()).fold(0, u64::saturating_add);
        let nodes = inventory(&admin.backend.sessions);
        admit_own_copy(&state, &nodes, (id, record), reserved, wall_s()).map_err(refused)?;
    }
    let stage = if snapshot.stores_latest(&state, record) {
        stored_stage(&admin, &state, id, &model).await
    } else if request.dry_run {
        let total = record.disk_bytes();
        replica_limit(&state, id, &model).map_or(Stage::copy_of(total), blocked)
    } else {
        if !requested.contains(&model) {
            record_action(&admin, "model.pull", name, node.clone()).await;
            admin.backend.sessions.request_copy(id, &model, Requester::Owner);
        }
        copy_stage(&admin, (id, &connected), record)
    };
    Ok(NodeProgress { node, stage })
}

fn blocked(reason: impl ToString) -> Stage {
    let reason = reason.to_string();
    Stage::Blocked { reason }
}

fn copy_stage(admin: &Admin, (id, node): (NodeId, &Connected), record: &ModelRecord) -> Stage {
    if let Some(wait) = admin.backend.sessions.copy_wait(id, &record.name) {
        return Stage::waiting(wait.to_string());
    }

    let snapshot = node.snapshot();
    if snapshot.progress_of(&record.name).is_some() {
        return copying_stage(&snapshot, &record.name);
    }

    let mut holders = admin.backend.sessions.all();
    let state = admin.backend.replica.known();
    holders.retain(|_, other| {
        let other = other.snapshot();
        other.keeps(record) && !other.has_old_version(&state, &record.name)
    });
    let awaits_holder = holders.is_empty() && snapshot.facts.interrupted_copies.contains(&record.name);
    if !awaits_holder && !holders.values().any(|other| other.gives_through()) {
        return blocked("no connected machine supplies it");
    }
    if snapshot.has_failed(&record.name) {
        return blocked("the copy failed: see `pomona logs` there");
    }
    copying_stage(&snapshot, &record.name)
}

async fn stored_stage(admin: &Admin, state: &ClusterState, node: NodeId, model: &ModelName) -> Stage {
    let pull = Pull { model: model.clone(), nodes: vec![node], downloader: None, skipped: Vec::new() };
    let stage = progress(admin, &pull).await.pop().map(|node| node.stage);
    match (stage, replica_limit(state, node, model)) {
        (Some(Stage::Stored { .. }), Some(reason)) => Stage::Stored { reason },
        (stage, _) => stage.unwrap_or_else(|| blocked(Rejected::Away)),
    }
}

/// Why the planner may not load a further copy, if the policy counts replicas. A laptop's copy is not counted.
fn replica_limit(state: &ClusterState, node: NodeId, model: &ModelName) -> Option<String> {
    let policy = state.placement.policy(model);
    let is_counted = match policy.replicas {
        Replicas::Everywhere => false,
        Replicas::Count(count) => count == 0 || !state.is_personal(node),
    };
    (is_counted && !policy.pins.contains(&node)).then(|| {
        format!(
            "its policy sets the number of replicas to {}; an operator adds this machine with `pomona model place {model} --pin {}`",
            policy.replicas,
            node.short()
        )
    })
}
