//! Keeps weights that came from a path or a private repository off rented machines, until an operator sends them there.

use pomona_common::{MachineRole, ModelRecord, NodeId};

use crate::planner::inventory::{Inventory, NodeInventory};
use crate::state::ClusterState;

/// A holder's own word counts too, because the cluster stores a mark only once all coordinators can read it. Weights
/// that a node also has from a public repository are public.
pub fn is_unpublished(state: &ClusterState, inventory: &Inventory, weights: &String) -> bool {
    let has_public_copy = |node: &NodeInventory| {
        node.stored.iter().any(|own| own.digests.weights == *weights && node.hub_models.contains(&own.name))
    };
    let is_marked = state.unpublished.contains(weights)
        || inventory.values().any(|node| node.unpublished.contains(weights));
    let mut of_team = inventory.iter().filter(|(id, _)| !state.is_rented(**id));

    is_marked && !of_team.any(|(_, node)| has_public_copy(node))
}

/// Whether a node gets these weights only by an operator's pull: it is rented, and neither a pin nor a pool names it.
pub fn needs_operator(
    state: &ClusterState,
    inventory: &Inventory,
    node: NodeId,
    model: &ModelRecord,
) -> bool {
    is_unnamed_rented(state, node, model) && is_unpublished(state, inventory, &model.digests.weights)
}

pub(super) fn is_unnamed_rented(state: &ClusterState, node: NodeId, model: &ModelRecord) -> bool {
    let is_named = || {
        let policy = state.placement.policy(&model.name);
        policy.pins.contains(&node) || policy.pools.contains(&MachineRole::Rented)
    };
    state.is_rented(node) && !is_named()
}
