//! Chooses the node from which a target may fetch a request's KV.

use pomona_common::protocol::kv_permit::KvRequest;
use pomona_common::request::context_fit::ContextFit;
use pomona_common::{MachineRole, NodeId, Pools, Request, Seek};
use pomona_routing::{Rendezvous, ReportAge};

use super::cluster::{Cluster, NodeSnapshot};
use super::search::Search;
use crate::kv_transfer::KvTransfer;
use crate::state::ClusterState;

/// A connected node that probably has KV of a request.
#[derive(Debug, Clone, Copy)]
pub struct KvSource {
    pub node: NodeId,
    pub report_age: ReportAge,
}

impl Cluster<'_> {
    /// The rack nodes that may hold a request's KV, in its conversation's order. The first one that is not the holder
    /// gets the standby copy, so the first one always has the conversation. Nodes too small for copies come last.
    pub fn rendezvous_order(&self, request: &Request) -> Vec<NodeId> {
        let state = self.state;
        let may_hold = |node: &&NodeSnapshot| {
            let record = state.nodes.get(&node.id);
            record.is_some_and(|record| record.role == MachineRole::Rack)
                && !node.is_outdated
                && state.reaches(&request.model, &request.pools, node.id)
        };
        let rendezvous = Rendezvous::of(request);
        let mut nodes: Vec<&NodeSnapshot> = self.nodes.iter().filter(may_hold).collect();
        nodes.sort_by_key(|node| {
            let is_small = ContextFit::of(request, node.context).refusal().is_some();
            (is_small, rendezvous.key(node.id))
        });
        nodes.into_iter().map(|node| node.id).collect()
    }
}

impl Search<'_> {
    /// The request as `target` gets it, with the first of `sources` from which it may fetch KV. They are in the order of
    /// [`Affinity::kv_sources_among`](pomona_routing::Affinity::kv_sources_among).
    pub fn request_for(
        self,
        state: &ClusterState,
        target: NodeId,
        sources: impl IntoIterator<Item = KvSource>,
    ) -> Request {
        let mut request = Request { seek: Seek::Any, ..self.request.clone() };
        request.hints.can_go_elsewhere = self.can_go_elsewhere(target);

        for source in sources {
            // The target would wait for a silent node.
            if source.report_age.is_late() || request.hints.excluded.contains(&source.node) {
                continue;
            }
            request.hints.kv_source = Some(source.node);
            let Some(kv_request) = KvRequest::of(&request) else {
                break;
            };
            let transfer =
                KvTransfer { request: &kv_request, target, claimant: self.ingress, are_connected: [true; 2] };
            if state.refuses_kv(&transfer).is_none() {
                return request;
            }
        }
        request.hints.kv_source = None;
        // The coordinator applies the pools, so nodes need them only to ask for KV.
        request.pools = Pools::default();
        request
    }
}
