//! Explains why no node can be asked for a model.

use std::collections::BTreeMap;

use pomona_common::{Audience, Failure, ModelName, NodeId, Request};

use super::cluster::Cluster;
use crate::fallback::RequestScope;

impl Cluster<'_> {
    /// The refusal of a request that its fallback list, its pools or the model's privacy keeps from all planned nodes.
    pub fn restriction(&self, request: &Request) -> Option<Failure> {
        let Request { model, pools, class, .. } = request;
        let state = self.state;
        let list = state.fallback(*class);
        let connected = self.nodes.iter().map(|node| node.id);
        let holders: Vec<NodeId> = connected.filter(|id| state.is_planned_on(model, *id)).collect();
        let scope = RequestScope { excluded: &[], ..RequestScope::of(request) };
        if holders.iter().any(|id| state.rank_for(scope, *id, Audience::Team).is_some()) {
            return None;
        }
        let named = &request.hints.only_nodes;
        let detail = if !named.is_empty() && !holders.iter().any(|id| named.contains(id)) {
            "none of the nodes that this request names has it".to_owned()
        } else if holders.iter().any(|id| state.reaches(model, pools, *id)) {
            format!("no target of {class} requests has it ({list}; see `pomona fallback show`)")
        } else if state.clouds.is_private(model) && !holders.is_empty() {
            "it is private, and the machines that have it are rented".to_owned()
        } else if !pools.is_any() {
            format!("no machine in the pools of this request or API key has it ({pools})")
        } else {
            return None;
        };
        Some(Failure::not_loaded(model, detail))
    }
}

/// The refusal of any request for a model that no node has loaded. `unplaced` holds the planner's reasons.
pub fn not_loaded(
    model: &ModelName,
    unplaced: &BTreeMap<ModelName, String>,
    is_any_connected: bool,
) -> Failure {
    let detail = match unplaced.get(model) {
        Some(reason) => reason.as_str(),
        None if is_any_connected => "a node is loading it",
        None => "no node is connected",
    };
    Failure::not_loaded(model, detail)
}
