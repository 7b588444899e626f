//! Selects the candidates to ask, and their order.

use pomona_common::{Class, NodeId, Request, limits};
use pomona_routing::failover::MAX_FAILOVERS;
use pomona_routing::{Candidate, Drawback, Health, Route, route};

use super::cluster::Cluster;

/// Nodes that one search asks at most.
const MAX_TRIES: usize = 1 + limits::RETRIES as usize;

/// One search for a node that grants a request.
#[derive(Debug, Clone, Copy)]
pub struct Search<'a> {
    pub request: &'a Request,
    /// Nodes that have failed this answer, or that it is leaving.
    pub avoid: &'a [NodeId],
    /// The node that forwarded the request, which is no better target for it.
    pub ingress: Option<NodeId>,
}

impl Search<'_> {
    /// The nodes to ask in turn, until one grants the request. Avoided ones come last.
    pub fn tries(self, mut candidates: Vec<Candidate>) -> Vec<Route> {
        for candidate in
            candidates.iter_mut().filter(|c| c.health == Health::OnTrial && !self.may_be_trial(c.node))
        {
            candidate.drawbacks = candidate.drawbacks.with(Drawback::Failing);
            candidate.health = Health::Well;
        }

        let (avoided, fresh): (Vec<_>, Vec<_>) =
            candidates.into_iter().partition(|candidate| self.avoid.contains(&candidate.node));
        let mut routes = route(&fresh, self.request);
        routes.extend(route(&avoided, self.request));
        routes.truncate(MAX_TRIES);
        routes
    }

    /// A request that has failed once is no trial. The forwarding node's report of that may still be on its way.
    fn may_be_trial(self, node: NodeId) -> bool {
        let was_tried_there = self.ingress == Some(node) && self.request.hints.was_tried_at_ingress;
        self.avoid.is_empty() && !was_tried_there
    }

    /// Whether a node may pass the request on. At last it ends with a node's own error, or a job would retry it for ever.
    pub(super) fn can_go_elsewhere(self, target: NodeId) -> bool {
        !self.avoid.contains(&target) && self.avoid.len() < MAX_FAILOVERS as usize
    }

    /// Whether a node may take a request from its current target. One that would queue or pause it is no better.
    fn accepts_as_better(self, candidate: &Candidate) -> bool {
        let node = candidate.node;
        // A colleague's laptop is better than an engine that does not answer at all.
        let leaves_silent_engine = self.request.hints.prefill_within_ms.is_some();

        self.request.seek.node().is_none_or(|warmed| warmed == node)
            && self.ingress != Some(node)
            && !self.avoid.contains(&node)
            && (candidate.is_better(self.request.class)
                || (leaves_silent_engine && candidate.begins_at_once()))
    }

    fn expects_refusal(self, candidate: &Candidate) -> bool {
        // Nodes that shed load refuse batch requests; other classes only try them last.
        let sheds_batch =
            self.request.class == Class::Batch && candidate.drawbacks.contains(Drawback::Shedding);
        sheds_batch || self.avoid.contains(&candidate.node) || candidate.context.refusal().is_some()
    }
}

impl Cluster<'_> {
    /// Narrows the [candidates](Self::candidates) to better ones if the request has a target already. Otherwise adds
    /// the [planned](Self::planned) nodes if every candidate is expected to refuse.
    pub fn worth_asking(&self, search: Search<'_>, mut candidates: Vec<Candidate>) -> Vec<Candidate> {
        if search.request.seek.is_optional() {
            candidates.retain(|candidate| search.accepts_as_better(candidate));
            self.keep_timely(search.request, &mut candidates);
            self.keep_quicker_than_kill(search.request, &mut candidates);
        } else if candidates.iter().all(|candidate| search.expects_refusal(candidate)) {
            let mut planned = self.planned(search.request);
            planned.retain(|planned| candidates.iter().all(|loaded| loaded.node != planned.node));
            candidates.extend(planned);
        }
        candidates
    }
}

/// Whether a request with these [candidates](Cluster::candidates) first waits for a planned node to connect.
pub fn waits_for_replica(request: &Request, candidates: &[Candidate]) -> bool {
    candidates.is_empty() && !request.seek.is_optional()
}

/// Whether a request may get its model loaded on a further node, because all that are worth asking keep failing.
pub fn needs_further_replica(request: &Request, candidates: &[Candidate]) -> bool {
    !request.seek.is_optional()
        && candidates.iter().all(|candidate| candidate.drawbacks.contains(Drawback::Failing))
}

/// Whether a request moves an answer that has begun away from a target that still generates it.
pub fn is_handover(request: &Request) -> bool {
    request.seek.is_optional() && !request.task.is_warm_up() && !request.resume.is_empty()
}
