//! Finds a faster node for a line of a batch job, among those that may take the line.

use std::collections::BTreeMap;

use pomona_common::{NodeId, Request};
use pomona_routing::{PrefixHit, faster_node};

use super::cluster::Cluster;

impl Cluster<'_> {
    /// `None` if the request is no line, or stays on `current`.
    pub fn faster_node(
        &self,
        request: &Request,
        current: NodeId,
        hits: &BTreeMap<NodeId, PrefixHit>,
    ) -> Option<NodeId> {
        if !request.hints.is_job_line {
            return None;
        }
        faster_node(&self.candidates(request, hits), current, request)
    }
}
