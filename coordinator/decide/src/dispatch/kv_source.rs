//! Chooses the node from which a target may fetch a request's KV.

use pomona_common::protocol::kv_permit::KvRequest;
use pomona_common::{NodeId, Pools, Request, Seek};
use pomona_routing::ReportAge;

use super::search::Search;
use crate::kv_transfer::KvTransfer;
use crate::state::ClusterState;

/// A connected node that probably has KV of a request.
#[derive(Debug, Clone, Copy)]
pub struct KvSource {
    pub node: NodeId,
    /// Protocol version of its session.
    pub protocol: u16,
    pub report_age: ReportAge,
}

impl Search<'_> {
    /// The request as `target` gets it, with the first of `sources` from which it may fetch KV. They are in the order of
    /// [`Affinity::kv_sources`](pomona_routing::Affinity::kv_sources).
    pub fn request_for(
        self,
        state: &ClusterState,
        target: NodeId,
        target_protocol: u16,
        sources: impl IntoIterator<Item = KvSource>,
    ) -> Request {
        let mut request = Request {
            seek: Seek::Any,
            ..self.request.clone()
        };
        for source in sources {
            // The target would wait for a silent node.
            if source.report_age.is_late() || request.hints.excluded.contains(&source.node) {
                continue;
            }
            request.hints.kv_source = Some(source.node);
            let Some(kv_request) = KvRequest::of(&request) else {
                break;
            };
            let transfer = KvTransfer {
                request: &kv_request,
                target,
                claimant: self.ingress,
                protocols: [Some(source.protocol), Some(target_protocol)],
            };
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
