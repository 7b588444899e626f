//! What a coordinator does for models that are not public. `pomona_decide::planner::needs_operator` has the rule.

use std::collections::BTreeSet;

use pomona_common::protocol::store_listing::StoreListing;
use pomona_common::{ModelName, NodeId, limits};
use pomona_decide::planner::{is_unpublished, needs_operator};
use pomona_decide::{ClusterState, Command};

use crate::nodes::inventory::inventory;
use crate::nodes::order_book::Requester;
use crate::nodes::sessions::Sessions;
use pomona_decide::{is_of_team, may_know};

/// Whether a node may not copy a model, because that takes an operator's pull, and none runs here.
pub(crate) fn awaits_operator(
    state: &ClusterState,
    sessions: &Sessions,
    node: NodeId,
    model: &ModelName,
) -> bool {
    state.is_rented(node)
        && !sessions.requested_copies(node, Requester::Operator).contains(model)
        && state
            .catalogue
            .get(model)
            .is_some_and(|record| needs_operator(state, &inventory(sessions), node, record))
}

/// The models of the catalogue whose weights came from a path or a private repository.
pub(crate) fn not_public(state: &ClusterState, sessions: &Sessions) -> BTreeSet<ModelName> {
    let inventory = inventory(sessions);
    let models =
        state.catalogue.values().filter(|model| is_unpublished(state, &inventory, &model.digests.weights));
    models.map(|model| model.name.clone()).collect()
}

/// The models that a node's own endpoint must not use, since a rented Mac's provider can call it.
pub(crate) fn not_public_on(state: &ClusterState, sessions: &Sessions, node: NodeId) -> BTreeSet<ModelName> {
    if !state.is_rented(node) {
        return BTreeSet::new();
    }
    let mut models = not_public(state, sessions);
    models.retain(|model| may_know(state, node, model));
    models
}

/// Remembers the marks that a node of the team has just reported.
pub(crate) fn remember_marks(state: &ClusterState, sessions: &Sessions, node: NodeId, store: &StoreListing) {
    let mut marks = sessions.unstored_marks.lock();
    if is_of_team(state, node) && marks.len() < limits::UNPUBLISHED_WEIGHTS {
        marks.extend(store.unpublished.iter().cloned());
    }
    marks.retain(|weights| !state.unpublished.contains(weights));
}

/// The commands that store them.
pub(crate) fn due_marks(state: &ClusterState, sessions: &Sessions) -> Vec<Command> {
    let marks = sessions.unstored_marks.lock();
    marks
        .iter()
        .filter(|weights| !state.unpublished.contains(weights))
        .cloned()
        .map(Command::MarkUnpublished)
        .collect()
}

/// The weights of a node that this coordinator knows to be marked.
pub(crate) fn known_marks(state: &ClusterState, sessions: &Sessions, node: NodeId) -> BTreeSet<String> {
    let Some(connected) = sessions.get(node) else {
        return BTreeSet::new();
    };
    let snapshot = connected.snapshot();
    let stored = snapshot.stored.iter().map(|record| &record.digests.weights);
    stored
        .filter(|weights| state.unpublished.contains(weights))
        .chain(&snapshot.store.unpublished)
        .cloned()
        .collect()
}

/// The models that a connected rented node lacks, and does not get for this reason alone.
pub(crate) fn kept_off_rented(state: &ClusterState, sessions: &Sessions) -> Vec<ModelName> {
    if !state.nodes.keys().any(|id| state.is_rented(*id)) {
        return Vec::new();
    }
    let inventory = inventory(sessions);
    let mut models = Vec::from_iter(state.catalogue.values());
    models.retain(|model| {
        let lacking =
            inventory.iter().filter(|(_, node)| node.stored.iter().all(|own| own.name != model.name));
        state.placement.policy(&model.name).pools.is_empty()
            && !state.clouds.is_private(&model.name)
            && lacking.into_iter().any(|(id, _)| needs_operator(state, &inventory, *id, model))
    });
    models.into_iter().map(|model| model.name.clone()).collect()
}
