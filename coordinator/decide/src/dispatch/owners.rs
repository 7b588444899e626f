//! Keeps requests from the nodes whose owners decline them. Those would refuse anyway, but only after a request has
//! waited for them, or has had its model loaded there.

use pomona_common::{Audience, Failure, NodeId, Request};

use super::cluster::Cluster;
use crate::fallback::RequestScope;

impl Cluster<'_> {
    /// Whether nodes that decline the request store its model, and no other one does or is planned to.
    pub fn is_withheld(&self, request: &Request) -> bool {
        let mut holders = self.nodes.iter().filter(|node| node.stores_model).peekable();
        holders.peek().is_some()
            && holders.all(|node| !node.audience.includes(request.hints.origin))
            && !self.is_planned_for(request)
    }

    /// Whether a node that does not decline the request is planned to have its model, connected or not.
    pub fn is_planned_for(&self, request: &Request) -> bool {
        let mut planned = self.state.plan.nodes.keys();
        planned.any(|id| {
            self.state.is_planned_on(&request.model, *id) && self.audience(*id).includes(request.hints.origin)
        })
    }

    /// Like [`Self::is_planned_for`], but the node has to be connected.
    pub fn is_expected_for(&self, request: &Request) -> bool {
        self.nodes.iter().any(|node| {
            self.state.is_planned_on(&request.model, node.id) && node.audience.includes(request.hints.origin)
        })
    }

    /// The refusal in the name of an owner whose node could otherwise answer.
    pub fn refusal_of_owner(&self, request: &Request) -> Option<Failure> {
        let (state, model) = (self.state, &request.model);
        let node = self.nodes.iter().find(|node| {
            node.stores_model
                && !node.audience.includes(request.hints.origin)
                && state.rank_for(RequestScope::of(request), node.id, Audience::Team).is_some()
        })?;
        Some(Failure::declined(model, &state.node_name(node.id)))
    }

    /// The team for a node that is not connected: its owner's choice is unknown.
    pub(super) fn audience(&self, id: NodeId) -> Audience {
        self.nodes.iter().find(|node| node.id == id).map_or(Audience::Team, |node| node.audience)
    }
}
