//! The model catalogue, and the removal of a model's copies from nodes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use pomona_admin::models::{Copies, NodeProblem, Removal, RemovalScope, StoredModel};
use pomona_admin::{Changed, ErrorCode, models as api, unknown_name};
use pomona_common::protocol::store::{StoreReply, StoreRequest};
use pomona_common::protocol::stream_request::StreamRequest;
use pomona_common::{ModelDigests, ModelName, ModelRecord, NodeId};
use pomona_decide::{ClusterState, Command, Replicas};

use super::audit::record_action;
use super::membership::{find, named};
use super::{Admin, AdminCaller, AdminError, Routes, bad_request, conflict, current, not_found, write};
use crate::nodes::connected::Connected;
use crate::nodes::model_updates::taken_name;

const MAX_REPLY_BYTES: usize = 16 << 10;
/// Nodes scan their store every two seconds, and later on a busy machine.
const RESCAN_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for a pulled model to be reported: a scan of the store, and perhaps the start of a node.
const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(30);
const RESCAN_POLL_INTERVAL: Duration = Duration::from_millis(100);

type Nodes = BTreeMap<NodeId, Arc<Connected>>;

pub(super) fn routes() -> Routes {
    Routes::new()
        .add(&api::REMOVE, remove)
        .add(&api::ACCEPT, accept)
        .add(&api::COPIES, |admin, [name], ()| async move {
            Ok(copies(&admin, &name.parse().map_err(bad_request)?))
        })
        .add(&api::REMOVE_COPIES, remove_copies)
        .add(&api::STORED, stored)
}

async fn stored(admin: AdminCaller, [node]: [String; 1], (): ()) -> Result<Vec<StoredModel>, AdminError> {
    let id = find(&admin, &node).await?;
    let state = admin.backend.replica.known();
    let connected = admin.backend.sessions.get(id);
    let connected = connected.ok_or_else(|| conflict(format!("{} is not connected", state.node_name(id))))?;
    let described = |record: &ModelRecord| StoredModel {
        taken_name: taken_name(&state, id, record),
        model: record.name.clone(),
    };
    Ok(connected.snapshot().stored.iter().map(described).collect())
}

/// The digests keep a colleague's other model of that name from entering in its place.
async fn accept(
    admin: AdminCaller,
    [name]: [String; 1],
    digests: ModelDigests,
) -> Result<Changed, AdminError> {
    let model: ModelName = name.parse().map_err(bad_request)?;
    let reported = async {
        loop {
            let mut stored = holders(&admin, &model)
                .into_values()
                .filter_map(|node| node.snapshot().stored_as(&model).cloned());
            if let Some(record) = stored.find(|record| record.digests == digests) {
                return record;
            }
            tokio::time::sleep(RESCAN_POLL_INTERVAL).await;
        }
    };
    let record = tokio::time::timeout(ARRIVAL_TIMEOUT, reported).await;
    let record =
        record.map_err(|_| conflict(format!("no connected node stores this version of `{model}`")))?;
    write(&admin, Command::AddModel(record)).await
}

/// Removes a model from the catalogue. The leader adds it again if a connected node still stores it, so the store has
/// to be cleared first.
async fn remove(admin: AdminCaller, [name]: [String; 1], (): ()) -> Result<Changed, AdminError> {
    let name: ModelName = name.parse().map_err(bad_request)?;
    remove_entry(&admin, name).await
}

/// Keeps the model's pools, or a Mac that returns with a copy would bring it back without them. An older coordinator
/// cannot read that command, and must not hold up a removal.
async fn remove_entry(admin: &AdminCaller, model: ModelName) -> Result<Changed, AdminError> {
    if !admin.backend.replica.known().placement.policy(&model).pools.is_empty() {
        match write(admin, Command::RetireModel(model.clone())).await {
            Err(refusal) if refusal.code == ErrorCode::Conflict => {}
            written => return written,
        }
    }
    write(admin, Command::RemoveModel(model)).await
}

/// Sends a request to a node's store. The error completes a sentence about the node.
pub(super) async fn call_store(node: &Connected, request: StoreRequest) -> Result<StoreReply, &'static str> {
    let reply = node.call(&StreamRequest::Store(Box::new(request)), MAX_REPLY_BYTES).await?;
    serde_json::from_slice(&reply).map_err(|_| "sent an unreadable reply")
}

pub(super) fn holders(admin: &Admin, model: &ModelName) -> Nodes {
    let mut nodes = admin.backend.sessions.all();
    nodes.retain(|_, node| node.snapshot().stored_as(model).is_some());
    nodes
}

pub(super) fn copies(admin: &Admin, model: &ModelName) -> Copies {
    let (state, connected) = (admin.backend.replica.known(), admin.backend.sessions.all());
    let policy = state.placement.policy(model);
    let away = state.nodes.keys().filter(|id| !connected.contains_key(id));
    let mut declining = holders(admin, model);
    declining.retain(|_, node| !node.snapshot().audience.is_team());
    let mut unreadable = holders(admin, model);
    unreadable.retain(|_, node| !node.snapshot().can_read(model));
    Copies {
        in_catalogue: state.catalogue.contains_key(model),
        nodes: holders(admin, model).keys().map(|id| state.node_name(*id)).collect(),
        declining: declining.keys().map(|id| state.node_name(*id)).collect(),
        unreadable: unreadable.keys().map(|id| state.node_name(*id)).collect(),
        disconnected: away.map(|id| state.node_name(*id)).collect(),
        is_replicated: policy.replicas != Replicas::Everywhere || !policy.pins.is_empty(),
    }
}

/// Once a copy is gone nothing is an error any more, so the caller always learns what was deleted.
async fn remove_copies(
    admin: AdminCaller,
    [name]: [String; 1],
    scope: RemovalScope,
) -> Result<Removal, AdminError> {
    let model: ModelName = name.parse().map_err(bad_request)?;
    let state = current(&admin).await?;
    let nodes = checked_nodes(&admin, &state, &model, &scope).await?;
    let holders = holders(&admin, &model);
    let holders = nodes.keys().filter(|id| holders.contains_key(id));
    let holders: Vec<_> = holders.map(|id| state.node_name(*id)).collect();
    // The audit record comes first, because a disconnect cancels this handler.
    if !holders.is_empty() {
        record_action(&admin, "model.delete", name.clone(), holders.join(", ")).await;
    }
    nodes.keys().for_each(|id| admin.backend.sessions.withdraw_copy(*id, &model));
    let calls = nodes.values().map(|node| call_store(node, StoreRequest::Remove(model.clone())));
    let replies = join_all(calls).await;
    let (mut removal, mut cleared) = (Removal::default(), Vec::new());
    for (id, reply) in nodes.keys().zip(replies) {
        let node = state.node_name(*id);
        match reply.unwrap_or_else(|problem| StoreReply::Failed(format!("it {problem}"))) {
            StoreReply::Failed(reason) => removal.failed.push(NodeProblem { node, reason }),
            StoreReply::Done => {
                removal.removed.push(node);
                cleared.push(*id);
            }
            StoreReply::Idle | StoreReply::Pulling { .. } => {}
        }
    }
    if cleared.is_empty() && removal.failed.is_empty() && !state.catalogue.contains_key(&model) {
        let known = state.catalogue.keys().map(ModelName::as_str);
        return Err(not_found(unknown_name("model", &name, known)));
    }
    tracing::info!(%model, nodes = ?removal.removed, by = admin.by, "copies removed");
    if (!cleared.is_empty() || scope == RemovalScope::All)
        && let Err(error) = update_catalogue(&admin, &model, &cleared).await
    {
        removal.failed.push(NodeProblem { node: "the catalogue".to_owned(), reason: error.message });
    }
    removal.remaining = copies(&admin, &model);
    Ok(removal)
}

/// The nodes to clear. Fails unless each one that matters takes the request.
async fn checked_nodes(
    admin: &Admin,
    state: &ClusterState,
    model: &ModelName,
    scope: &RemovalScope,
) -> Result<Nodes, AdminError> {
    let refused = |id: NodeId, problem: &str, remedy: &str| {
        conflict(format!("nothing was removed: {} {problem}. {remedy}", state.node_name(id)))
    };
    let (mut nodes, holders) = (admin.backend.sessions.all(), holders(admin, model));
    if let RemovalScope::Nodes(names) = scope {
        let ids = names.iter().map(|name| named(state, name).map_err(not_found));
        let ids = ids.collect::<Result<Vec<_>, _>>()?;
        if let Some(away) = ids.iter().find(|id| !nodes.contains_key(id)) {
            return Err(refused(*away, "is not connected", "Try again when `pomona nodes` shows it"));
        }
        nodes.retain(|id, _| ids.contains(id));
    }
    // Nodes without the model may have a partial download, which is not worth a refusal.
    nodes.retain(|id, node| holders.contains_key(id) || node.is_alive());
    let checks = nodes.values().map(|node| call_store(node, StoreRequest::PullState(model.clone())));
    let replies = join_all(checks).await;
    for ((id, node), reply) in nodes.iter().zip(replies) {
        if node.snapshot().stored.iter().any(|record| record.name == *model && record.digests.is_adopted()) {
            return Err(refused(
                *id,
                "serves it from an adopted server",
                "Run `pomona engine release` there",
            ));
        }
        if let Err(problem) = reply {
            let remedy = format!("Run `pomona model remove {model}` on that machine");
            return Err(refused(*id, problem, &remedy));
        }
    }
    Ok(nodes)
}

/// Drops the pins of cleared nodes, and the catalogue's entry once no copy is left.
async fn update_catalogue(
    admin: &AdminCaller,
    model: &ModelName,
    cleared: &[NodeId],
) -> Result<(), AdminError> {
    let mut policy = admin.backend.replica.known().placement.policy(model);
    if cleared.iter().any(|id| policy.pins.contains(id)) {
        policy.pins.retain(|id| !cleared.contains(id));
        let model = model.clone();
        write(admin, Command::SetPolicy { model, policy }).await?;
    }
    wait_for_rescan(admin, model, cleared).await;
    if holders(admin, model).is_empty() {
        tokio::time::sleep(api::LEADER_LAG).await;
        remove_entry(admin, model.clone()).await?;
    }
    Ok(())
}

/// Waits until the cleared nodes no longer report the model.
pub(super) async fn wait_for_rescan(admin: &Admin, model: &ModelName, cleared: &[NodeId]) {
    let rescanned = async {
        while holders(admin, model).keys().any(|id| cleared.contains(id)) {
            tokio::time::sleep(RESCAN_POLL_INTERVAL).await;
        }
    };
    let _ = tokio::time::timeout(RESCAN_TIMEOUT, rescanned).await;
}
