//! The cluster as one request finds it.

use std::sync::Arc;

use pomona_common::machine::report::NodeReport;
use pomona_common::machine::speed::ModelSpeed;
use pomona_common::protocol::illness::Illness;
use pomona_common::{Audience, ModelName, NodeId, Request};
use pomona_routing::{Drawbacks, ReportAge};

use super::in_flight::InFlightRequests;
use crate::fitness::Vitals;
use crate::state::ClusterState;

/// The replicated state and the connected nodes at one moment.
#[derive(Debug)]
pub struct Cluster<'a> {
    pub state: &'a ClusterState,
    /// Nodes that do not store the request's model, have it loaded or are planned to have it may be left out.
    pub nodes: Vec<NodeSnapshot>,
    /// Seconds since 1970.
    pub now_s: u64,
}

/// A connected node, with respect to one request.
#[derive(Debug, Clone)]
pub struct NodeSnapshot {
    pub id: NodeId,
    pub audience: Audience,
    /// Whether it stores any version of the request's model.
    pub stores_model: bool,
    /// `None` before its first report.
    pub report: Option<Arc<NodeReport>>,
    pub report_age: ReportAge,
    pub illness: Option<Illness>,
    pub lacks_room_to_wake: bool,
    pub in_flight: InFlightRequests,
    /// Requests other than batch that have ended, and that the report may still count.
    pub just_ended: u32,
    /// Reported answers of the request's class that yield their slots to it.
    pub surplus_answers: u32,
    /// Whether a report has [shown people](super::shows_people) within [`PEOPLE_MEMORY`](super::PEOPLE_MEMORY).
    pub has_had_people: bool,
    /// Usable context of the request's model in tokens, if reported.
    pub context: Option<u32>,
    /// Speed of the request's model, if reported.
    pub speed: Option<ModelSpeed>,
    /// Whether it lacks the version that the request [needs](ClusterState::needs_stored_version).
    pub is_outdated: bool,
}

impl Cluster<'_> {
    pub(crate) fn drawbacks(&self, node: &NodeSnapshot, model: &ModelName) -> Drawbacks {
        let NodeSnapshot { report_age, illness, lacks_room_to_wake, .. } = *node;
        self.state.drawbacks(node.id, Vitals { report_age, illness, lacks_room_to_wake }, model, self.now_s)
    }
}

impl ClusterState {
    /// Whether only nodes that store the request's version of its model can answer. An engine may still have a
    /// replaced version that has left the store.
    pub fn needs_stored_version(&self, request: &Request) -> bool {
        self.versions.contains_key(&request.model) && !self.is_replaced(&request.model, &request.digests)
    }
}
