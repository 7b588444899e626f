//! Decides which stops of a model a request ends.

use pomona_common::request::context_fit::ContextFit;
use pomona_common::{NodeId, Request};

use super::cluster::Cluster;
use crate::fallback::RequestScope;

impl Cluster<'_> {
    /// The stopped nodes that a request may use, unless it [is served](Self::is_served) without them.
    pub fn stops_in_the_way(&self, request: &Request) -> Vec<NodeId> {
        let Some(stops) = self.state.stops.get(&request.model) else {
            return Vec::new();
        };
        if request.seek.is_optional() || self.is_served(request) {
            return Vec::new();
        }
        let stopped = stops.keys().copied();
        stopped.filter(|node| self.may_use(request, *node)).collect()
    }

    /// Whether a connected node that is to keep the model can take the request.
    pub fn is_served(&self, request: &Request) -> bool {
        self.nodes.iter().any(|node| {
            self.keeps(request, node.id)
                && self.rank(request, node).is_some()
                && ContextFit::of(request, node.context).refusal().is_none()
        })
    }

    /// Whether a node that is to keep the model, and that the request may use, has yet to connect and report.
    pub fn awaits_holder(&self, request: &Request) -> bool {
        let has_reported = |id: NodeId| self.nodes.iter().any(|node| node.id == id && node.report.is_some());
        let mut planned = self.state.plan.nodes.keys().copied();
        planned.any(|id| self.keeps(request, id) && self.may_use(request, id) && !has_reported(id))
    }

    fn keeps(&self, request: &Request, node: NodeId) -> bool {
        self.state.is_planned_on(&request.model, node) && !self.state.is_stopped_on(&request.model, node)
    }

    fn may_use(&self, request: &Request, node: NodeId) -> bool {
        self.state.rank_for(RequestScope::of(request), node, self.audience(node)).is_some()
    }
}
