//! Decides which models a client can get from the connected nodes, and so whether an endpoint is ready for it.

use std::collections::{BTreeMap, BTreeSet};

use pomona_common::{Audience, ModelName, ModelRecord, NodeId};

use crate::planner::{Inventory, NodeInventory};
use crate::state::ClusterState;

/// Whether a client's request would be answered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Readiness {
    Loaded,
    /// A stopped model is stored for the client, and its next request loads that.
    LoadsOnRequest,
    /// Only nodes that decline the client have a model loaded, such as this one.
    Declined(NodeId),
    NothingLoaded,
}

/// For a client on the machine of the node `origin`; `None` stands for any other client.
pub fn readiness(state: &ClusterState, inventory: &Inventory, origin: Option<NodeId>) -> Readiness {
    let mut serving = inventory.iter().filter(|(_, node)| node.audience.includes(origin));
    if serving.clone().any(|(_, node)| !node.loaded.is_empty()) {
        return Readiness::Loaded;
    }
    if serving.any(|(id, node)| has_stopped_copy(state, *id, node)) {
        return Readiness::LoadsOnRequest;
    }

    match inventory.iter().find(|(_, node)| !node.loaded.is_empty()) {
        Some((id, _)) => Readiness::Declined(*id),
        None => Readiness::NothingLoaded,
    }
}

fn has_stopped_copy(state: &ClusterState, id: NodeId, node: &NodeInventory) -> bool {
    node.stored.iter().any(|own| {
        let is_listed = state.catalogue.get(&own.name).is_some_and(|listed| own.is_same_version(listed));
        is_listed && state.is_stopped_on(&own.name, id)
    })
}

/// What the connected nodes offer to any client. An owner gets the models of that machine besides.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TeamOffer {
    /// Largest usable context of each loaded model, in tokens.
    pub contexts: BTreeMap<ModelName, u32>,
    /// Models that only declining nodes store.
    pub withheld: BTreeSet<ModelName>,
    stored: BTreeSet<ModelName>,
}

impl TeamOffer {
    /// Adds a node, with its stored models and the usable contexts of its loaded ones.
    pub fn add<'a>(
        &mut self,
        audience: Audience,
        stored: &[ModelRecord],
        contexts: impl IntoIterator<Item = (&'a ModelName, &'a u32)>,
    ) {
        let names = stored.iter().map(|record| record.name.clone());
        if !audience.is_team() {
            self.withheld.extend(names.filter(|name| !self.stored.contains(name)));
            return;
        }

        for name in names {
            self.withheld.remove(&name);
            self.stored.insert(name);
        }
        for (model, context) in contexts {
            let largest = self.contexts.entry(model.clone()).or_default();
            *largest = (*largest).max(*context);
        }
    }
}
