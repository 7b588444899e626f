//! Keeps requests from the nodes whose owners decline them. Those would refuse anyway, but only after a request has
//! waited for them, or has had its model loaded there.

use std::borrow::Cow;

use pomona_common::{Failure, ModelName, NodeId, Request};

use super::Dispatcher;

impl Dispatcher {
    /// The nodes that decline requests from the machine `origin`.
    pub(super) fn decliners(&self, origin: Option<NodeId>) -> Vec<NodeId> {
        let mut nodes = self.sessions.all();
        nodes.retain(|id, node| node.snapshot().declines && origin != Some(*id));
        nodes.into_keys().collect()
    }

    pub(super) fn without_decliners<'a>(&self, request: &'a Request) -> Cow<'a, Request> {
        let mut request = Cow::Borrowed(request);
        for node in self.decliners(request.hints.origin) {
            request.to_mut().hints.excluded.push(node);
        }
        request
    }

    /// Whether some nodes that decline `origin` store a model, and no other one does or is planned to.
    pub(super) fn is_withheld(&self, model: &ModelName, origin: Option<NodeId>) -> bool {
        let decliners = self.decliners(origin);
        if decliners.is_empty() || self.is_planned(model, &decliners) {
            return false;
        }
        let mut holders = self.sessions.all();
        holders.retain(|_, node| node.snapshot().stored_as(model).is_some());
        !holders.is_empty() && holders.keys().all(|id| decliners.contains(id))
    }

    /// The refusal in the name of an owner whose node could otherwise answer.
    pub(super) fn refusal_of_owner(&self, request: &Request) -> Option<Failure> {
        let (state, model) = (self.replica.known(), &request.model);
        let list = state.fallback(request.class);
        let could_answer = |id: &NodeId| {
            self.sessions.get(*id).is_some_and(|node| node.snapshot().stored_as(model).is_some())
                && state.rank(&list, (model, &request.pools), *id).is_some()
        };
        let node = self.decliners(request.hints.origin).into_iter().find(could_answer)?;
        Some(Failure::declined(model, &state.node_name(node)))
    }
}
