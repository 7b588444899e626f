//! Reads the progress of a pull from the nodes' reports and the plan.

use std::collections::BTreeMap;

use pomona_admin::models::{NodeProgress, Pull, Stage};
use pomona_clocks::wall_s;
use pomona_common::protocol::store::{StoreReply, StoreRequest};
use pomona_common::protocol::weights::CopySource;
use pomona_common::{ModelName, ModelRecord, NodeId};
use pomona_decide::planner::Rejected;
use pomona_decide::{ClusterState, Verdict, explain};

use crate::admin::Admin;
use crate::admin::models::call_store;
use crate::nodes::connected::Connected;
use crate::nodes::fetch_orders;
use crate::nodes::inventory::inventory;
use crate::nodes::order_book::Requester;
use crate::nodes::snapshot::Snapshot;

/// Whether a connected node stores the catalogue's version of a model.
pub(super) fn is_offered(admin: &Admin, model: &ModelName) -> bool {
    let (state, nodes) = (admin.backend.replica.known(), admin.backend.sessions.all());
    let record = state.catalogue.get(model);
    record.is_some_and(|record| nodes.values().any(|node| node.snapshot().stores(record)))
}

/// Lists only the downloader until the cluster has the model.
pub(in crate::admin) async fn progress(admin: &Admin, pull: &Pull) -> Vec<NodeProgress> {
    let state = admin.backend.replica.known();
    let on = |id: NodeId, stage| NodeProgress { node: state.node_name(id), stage };
    if let Some(id) = pull.downloader.filter(|_| !is_offered(admin, &pull.model)) {
        let stage = match admin.backend.sessions.get(id) {
            Some(node) => download_stage(&node, &pull.model, state.catalogue.get(&pull.model)).await,
            // The node keeps downloading.
            None if !state.availability(id, wall_s()).is_draining() && state.nodes.contains_key(&id) => {
                Stage::waiting("it is not connected")
            }
            None => blocked(Rejected::Away),
        };
        return vec![on(id, stage)];
    }
    let verdicts = verdicts(admin, &state, pull);
    let stage = |id: NodeId| {
        if let Some(waiting) = waiting_stage(admin, &state, id, &pull.model) {
            return waiting;
        }

        let is_ordered =
            admin.backend.sessions.requested_copies(id, Requester::Operator).contains(&pull.model);
        match (state.catalogue.get(&pull.model), admin.backend.sessions.get(id).zip(verdicts.get(&id))) {
            (Some(record), Some((node, verdict))) => copy_stage(&state, &node, record, verdict, is_ordered),
            (Some(_), None) => blocked(Rejected::Away),
            (None, _) => blocked("the model is not in the catalogue"),
        }
    };
    let known = state.nodes.keys().filter(|id| pull.nodes.contains(id));
    known.map(|id| on(*id, stage(*id))).collect()
}

/// Whether each node of a pull could take its model as if pinned, beside the models that other pulls are bringing.
pub(super) fn verdicts(admin: &Admin, state: &ClusterState, pull: &Pull) -> BTreeMap<NodeId, Verdict> {
    let mut trial = state.clone();
    trial.placement.policies.entry(pull.model.clone()).or_default().pins.extend(&pull.nodes);
    for (id, target) in &mut trial.plan.nodes {
        let pulled = admin.backend.sessions.requested_copies(*id, Requester::Operator);
        let others = pulled.into_iter().filter(|other| *other != pull.model);
        target.models.extend(others.map(|other| (other, String::new())));
    }

    let explanation = explain(&trial, &inventory(&admin.backend.sessions), &pull.model, wall_s());
    let all = explanation.into_iter().flat_map(|explanation| explanation.nodes);
    all.filter(|(id, _)| pull.nodes.contains(id)).collect()
}

/// The stage of a copy that goes on by itself once its node or its source is back.
/// The reason names other machines, so it is not for a rented one.
pub(in crate::admin) fn waiting_stage(
    admin: &Admin,
    state: &ClusterState,
    node: NodeId,
    model: &ModelName,
) -> Option<Stage> {
    let reason = fetch_orders::absence(state, &admin.backend.sessions, node, model)?;
    let snapshot = admin.backend.sessions.get(node).map_or_default(|node| node.snapshot());
    // The hub sends without any holder.
    let is_moving =
        snapshot.facts.copy_source == Some(CopySource::Hub) && snapshot.progress_of(model).is_some();
    Some(if is_moving { copying_stage(&snapshot, model) } else { Stage::waiting(reason) })
}

/// The stage of an ordered copy, by its node's report. `ordered` may name a next version.
pub(in crate::admin) fn copying_stage(snapshot: &Snapshot, ordered: &ModelName) -> Stage {
    if snapshot.facts.interrupted_copies.contains(ordered) {
        return Stage::waiting("the connection to its source is interrupted");
    }

    let model = ordered.next_version_of().unwrap_or_else(|| ordered.clone());
    let running = snapshot.progress.iter().find(|progress| progress.is_copy && progress.model == model);
    running.map_or(Stage::copy_of(0), |running| Stage::Copying {
        done: running.done,
        total: running.total,
        source: snapshot.facts.copy_source,
        waiting: None,
    })
}

fn blocked(reason: impl ToString) -> Stage {
    let reason = reason.to_string();
    Stage::Blocked { reason }
}

async fn download_stage(node: &Connected, model: &ModelName, listed: Option<&ModelRecord>) -> Stage {
    let differs =
        |own: &ModelRecord| own.name == *model && listed.is_some_and(|listed| listed.digests != own.digests);
    let reason = match call_store(node, StoreRequest::PullState(model.clone())).await {
        Ok(StoreReply::Pulling { file, done, total }) => return Stage::Downloading { file, done, total },
        Ok(StoreReply::Done) if node.snapshot().stored.iter().any(differs) => format!(
            "the hub has a newer version than the catalogue: pull {model} without --node and --pool to update it"
        ),
        Ok(StoreReply::Done) => return blocked("downloaded, and not in the catalogue yet"),
        Ok(StoreReply::Idle) => {
            "the node restarted, or the download was removed: pull again to resume it".to_owned()
        }
        Ok(StoreReply::Failed(reason)) => reason,
        Err(problem) => return blocked(format!("it {problem}")),
    };
    Stage::Failed { reason }
}

fn copy_stage(
    state: &ClusterState,
    node: &Connected,
    record: &ModelRecord,
    verdict: &Verdict,
    is_ordered: bool,
) -> Stage {
    let (snapshot, name) = (node.snapshot(), &record.name);
    let is_stored = snapshot.stores(record);
    let running = snapshot.progress_of(name);
    let has_failed = snapshot.has_failed(name) && running.is_none();
    // Another coordinator may have ordered the copy.
    let has_begun = running.is_some() || snapshot.facts.interrupted_copies.contains(name);
    let is_coming = is_ordered || has_begun || matches!(verdict, Verdict::Holds { .. });

    let reason = match verdict {
        Verdict::Holds { .. } if snapshot.has_old_version(state, name) => {
            return match running {
                Some(_) => copying_stage(&snapshot, name),
                None => blocked(format!(
                    "it still has an old version: `pomona pull {name}` there copies the new one"
                )),
            };
        }
        Verdict::Holds { loaded: Some(true), .. } => return Stage::Ready,
        Verdict::Cannot(rejected @ Rejected::OtherContents) => rejected.to_string(),
        _ if !is_stored && has_failed => "the copy failed: see `pomona logs` there".to_owned(),
        _ if !is_stored && is_coming => return copying_stage(&snapshot, name),
        Verdict::Holds { .. } if has_failed => {
            "the engine failed to load it: see `pomona logs` there".to_owned()
        }
        Verdict::Holds { .. } => {
            let (done, total) = running.map_or((0, 0), |running| (running.done, running.total));
            return Stage::Loading { done, total };
        }
        Verdict::Could(_) => format!("not planned there: see `pomona plan explain {}`", record.name),
        Verdict::Cannot(rejected) => rejected.to_string(),
    };
    if is_stored { Stage::Stored { reason } } else { Stage::Blocked { reason } }
}
