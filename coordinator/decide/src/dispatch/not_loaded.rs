//! Explains why no node can be asked for a model.

use std::collections::BTreeMap;

use pomona_common::{Audience, Failure, Fallback, MachineRole, ModelName, NodeId, Request};

use super::cluster::Cluster;
use crate::fallback::RequestScope;
use crate::planner::Rejected;

const LOCAL_EDITOR: &str = "; an editor whose own Mac stores the model uses no rented Mac, unless an operator runs \
    `pomona fallback set interactive=local,rack,laptop,rented,pause:5`";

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
            let cause = self.unpublished_note(request).unwrap_or_default();
            format!("no target of {class} requests has it ({list}; see `pomona fallback show`){cause}")
        } else if state.clouds.is_private(model) && !holders.is_empty() {
            "it is private, and the machines that have it are rented".to_owned()
        } else if !pools.is_any() {
            let is_local_editor =
                request.is_editors() && request.hints.origin.is_some() && !pools.allow(MachineRole::Rented);
            let cause = if is_local_editor && *list == Fallback::of(*class) {
                LOCAL_EDITOR.to_owned()
            } else {
                self.unpublished_note(request).unwrap_or_default()
            };
            format!("no machine in the pools of this request or API key has it ({pools}){cause}")
        } else {
            return None;
        };
        Some(Failure::not_loaded(model, detail))
    }

    /// Says why a rented node that could answer the request lacks its model.
    fn unpublished_note(&self, request: &Request) -> Option<String> {
        let (state, model) = (self.state, &request.model);
        let mut rented = self.nodes.iter().map(|node| node.id).filter(|id| state.is_rented(*id));
        let is_kept_off = state.unpublished.contains(&state.catalogue.get(model)?.digests.weights)
            && state.placement.policy(model).pools.is_empty()
            && rented.any(|id| state.rank_for(RequestScope::of(request), id, Audience::Team).is_some());
        is_kept_off.then(|| format!("; {}", Rejected::Unpublished(model.clone())))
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
