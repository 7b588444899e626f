//! Has nodes read their copies before another copy is deleted. Their reports lag: the session of a Mac that has just
//! gone to sleep still looks open, and a disk that has begun to hang still looks readable.

use std::collections::BTreeSet;

use futures_util::future::join_all;
use pomona_common::protocol::store::{StoreReply, StoreRequest, UNREADABLE_COPY};
use pomona_common::{ModelName, NodeId};
use pomona_decide::Inventory;

use super::Admin;
use super::models::call_store;
use crate::nodes::inventory::inventory;

/// The `holders` that can read their copy of `model` now.
pub(super) async fn readable_on(
    admin: &Admin,
    holders: BTreeSet<NodeId>,
    model: &ModelName,
) -> BTreeSet<NodeId> {
    let checks = holders.into_iter().map(|id| async move {
        let node = admin.backend.sessions.get(id)?;
        match call_store(&node, StoreRequest::PullState(model.clone())).await.ok()? {
            StoreReply::Failed(why) if why == UNREADABLE_COPY => None,
            // A running download is reported without a check.
            StoreReply::Pulling { .. } => None,
            _ => Some(id),
        }
    });
    join_all(checks).await.into_iter().flatten().collect()
}

/// The inventory, after the other nodes have read their copies of the models on `leaving`.
pub(super) async fn checked_inventory(admin: &Admin, leaving: NodeId) -> Inventory {
    let mut nodes = inventory(&admin.backend.sessions);
    let stored = nodes.get(&leaving).into_iter().flat_map(|node| &node.stored);
    let checks = Vec::from_iter(stored.map(|record| {
        let model = record.name.clone();
        let holders = nodes
            .iter()
            .filter(|(id, node)| **id != leaving && node.stored.iter().any(|own| own.name == model));
        let holders = BTreeSet::from_iter(holders.map(|(id, _)| *id));
        async move { (&holders - &readable_on(admin, holders.clone(), &model).await, model) }
    }));
    for (failed, model) in join_all(checks).await {
        for (_, node) in nodes.iter_mut().filter(|(id, _)| failed.contains(id)) {
            node.unreadable.insert(model.clone());
        }
    }
    nodes
}
