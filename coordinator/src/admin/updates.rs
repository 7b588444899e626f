//! Reports the progress of a model's update.

use pomona_admin::models::{self as api, NodeProgress, Stage, UpdateProgress};
use pomona_common::{ModelName, NodeId};
use pomona_decide::updates::HolderStage;

use super::pulls::{copying_stage, waiting_stage};
use super::{Admin, AdminCaller, AdminError, Routes, bad_request, not_found};
use crate::nodes::inventory::inventory;
use crate::nodes::model_updates::with_updates;

pub(super) fn routes() -> Routes {
    Routes::new().add(&api::UPDATE_PROGRESS, progress)
}

async fn progress(admin: AdminCaller, [name]: [String; 1], (): ()) -> Result<UpdateProgress, AdminError> {
    let model: ModelName = name.parse().map_err(bad_request)?;
    let state = admin.backend.replica.known();
    let current = state.catalogue.get(&model).cloned();
    let mut progress = UpdateProgress {
        current: current.ok_or_else(|| not_found(format!("the cluster has no model `{model}`")))?,
        proposed: None,
        nodes: Vec::new(),
    };
    with_updates(&state, &inventory(&admin.backend.sessions), |updates| {
        let Some(proposal) = updates.proposal(&model) else {
            return;
        };
        progress.proposed = Some(proposal.version.record.clone());
        for (id, holder) in updates.holders(proposal.version) {
            progress
                .nodes
                .push(NodeProgress { node: state.node_name(id), stage: stage(&admin, id, &model, holder) });
        }
    });
    Ok(progress)
}

fn stage(admin: &Admin, node: NodeId, model: &ModelName, holder: HolderStage) -> Stage {
    let snapshot = admin.backend.sessions.get(node).map_or_default(|node| node.snapshot());
    let next = model.next_version();
    let waiting = || waiting_stage(admin, &admin.backend.replica.known(), node, &next);

    match holder {
        HolderStage::AwaitsMains | HolderStage::Copying => {
            waiting().unwrap_or_else(|| copying_stage(&snapshot, &next))
        }
        HolderStage::Loading => Stage::Loading { done: 0, total: 0 },
        HolderStage::Ready => Stage::Ready,
        HolderStage::Blocked(reason) => waiting().unwrap_or(Stage::Blocked { reason }),
        HolderStage::Failed(reason) => Stage::Failed { reason },
    }
}
