//! The coordinators.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::batches::Removal;
use crate::{Access, Endpoint, Route};

/// All coordinators as the answering one sees them; without a quorum this may be out of date.
pub const LIST: Endpoint<(), Vec<CoordinatorStatus>> =
    Endpoint::get("/admin/v1/coordinators", Access::Member);
/// Removes a coordinator from the cluster.
pub const REMOVE: Endpoint<(), Removal, 1> =
    Endpoint::delete("/admin/v1/coordinators/{number}", Access::Operator);

pub(crate) const ROUTES: &[Route] = &[LIST.route, REMOVE.route];

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CoordinatorStatus {
    pub number: u64,
    pub name: String,
    pub address: Option<SocketAddr>,
    pub laptop: bool,
    pub votes: bool,
    /// Log entries that a learner lacks, where that is known.
    pub behind: Option<u64>,
    pub leads: bool,
    pub connected: bool,
    /// Round trip from the answering coordinator; `None` for itself, and without a session.
    pub round_trip_ms: Option<u64>,
    /// Whether it is the one that answers.
    pub this: bool,
    /// Newest version of the stored state that it reads.
    pub stored_version: Option<u16>,
    /// Why it has stopped writing, if it has and tells so.
    pub stopped: Option<String>,
}

impl CoordinatorStatus {
    /// Whether it is in reach and can write, as it must to count for a quorum.
    pub fn takes_part(&self) -> bool {
        (self.this || self.connected) && self.stopped.is_none()
    }
}
