//! Lists and deletes the copies that a node can spare.

use std::collections::BTreeSet;
use std::sync::Arc;

use pomona_admin::models::{self as api, SpareCopy};
use pomona_clocks::wall_s;
use pomona_common::protocol::store::{StoreReply, StoreRequest};
use pomona_common::{ModelName, ModelRecord, NodeId};
use pomona_decide::planner::{Kept, PRUNE_ACTION, claim_detail, latest_claim, spare_copy};

use super::audit::record_action;
use super::membership::find;
use super::models::{call_store, wait_for_rescan};
use super::readable_copies::readable_on;
use super::{Admin, AdminCaller, AdminError, Routes, bad_request, conflict, current, unavailable};
use crate::nodes::connected::Connected;
use crate::nodes::inventory::inventory;

/// Before a node has claimed a deletion, every claim of another node counts.
const UNCLAIMED: u64 = u64::MAX;

pub(super) fn routes() -> Routes {
    Routes::new().add(&api::SPARE_COPIES, list).add(&api::PRUNE_COPY, prune)
}

async fn list(admin: AdminCaller, [node]: [String; 1], (): ()) -> Result<Vec<SpareCopy>, AdminError> {
    let (id, connected) = reporting(&admin, &node).await?;
    let (state, nodes) = (admin.backend.replica.known(), inventory(&admin.backend.sessions));
    let snapshot = connected.snapshot();
    let spare = snapshot.stored.iter().filter_map(|record| {
        let holders = spare_copy(&state, &nodes, (id, &record.name), UNCLAIMED, wall_s()).ok()?;
        Some(described(&admin, record, &holders))
    });
    Ok(spare.collect())
}

async fn prune(admin: AdminCaller, [node, name]: [String; 2], (): ()) -> Result<SpareCopy, AdminError> {
    let model: ModelName = name.parse().map_err(bad_request)?;
    let (id, connected) = reporting(&admin, &node).await?;
    let kept = |kept: Kept| conflict(kept.reason());
    let record = connected.snapshot().stored_as(&model).cloned();
    let record = record.ok_or_else(|| kept(Kept::Unknown))?;
    let (before, nodes) = (admin.backend.replica.known(), inventory(&admin.backend.sessions));
    // A needless claim would keep others from pruning.
    let holders = spare_copy(&before, &nodes, (id, &model), UNCLAIMED, wall_s()).map_err(kept)?;
    if readable_on(&admin, holders, &model).await.is_empty() {
        return Err(kept(Kept::LastCopy));
    }

    record_action(&admin, PRUNE_ACTION, name, claim_detail(&before, id)).await;
    let state = current(&admin).await?;
    let claim = latest_claim(&state, id, &model).filter(|number| *number > before.audit.head().0);
    let claim = claim.ok_or_else(|| {
        unavailable("the coordinators did not record the deletion, so nothing was deleted: see `pomona coordinator list`")
    })?;
    let nodes = inventory(&admin.backend.sessions);
    let holders = spare_copy(&state, &nodes, (id, &model), claim, wall_s()).map_err(kept)?;
    let holders = readable_on(&admin, holders, &model).await;
    if holders.is_empty() {
        return Err(kept(Kept::LastCopy));
    }
    match call_store(&connected, StoreRequest::Remove(model.clone())).await {
        Ok(StoreReply::Failed(why)) => return Err(unavailable(why)),
        Err(problem) => return Err(unavailable(format!("{} {problem}", state.node_name(id)))),
        Ok(_) => {}
    }
    tracing::info!(%model, node = %id, by = admin.by, "copy pruned");
    wait_for_rescan(&admin, &model, &[id]).await;
    Ok(described(&admin, &record, &holders))
}

async fn reporting(admin: &Admin, node: &str) -> Result<(NodeId, Arc<Connected>), AdminError> {
    let id = find(admin, node).await?;
    let connected = admin.backend.sessions.get(id);
    match connected.filter(|connected| connected.snapshot().report.is_some()) {
        Some(connected) => Ok((id, connected)),
        None => Err(unavailable(format!(
            "{} is not connected, so nothing was deleted: try again when `pomona nodes` shows it",
            admin.backend.replica.known().node_name(id)
        ))),
    }
}

fn described(admin: &AdminCaller, record: &ModelRecord, holders: &BTreeSet<NodeId>) -> SpareCopy {
    let state = admin.backend.replica.known();
    SpareCopy {
        model: record.name.clone(),
        bytes: record.disk_bytes(),
        kept_on: match admin.rented_node() {
            Some(_) => vec!["another node".to_owned()],
            None => holders.iter().map(|id| state.node_name(*id)).collect(),
        },
    }
}
