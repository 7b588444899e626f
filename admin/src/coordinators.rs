//! The coordinators.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::batches::Removal;
use crate::{Access, Endpoint, Route};

/// All coordinators as the answering one sees them; without a quorum this may be out of date.
pub const LIST: Endpoint<(), Vec<CoordinatorStatus>> =
    Endpoint::get("/admin/v1/coordinators", Access::Member);
/// Removes a coordinator from the cluster.
pub const REMOVE: Endpoint<(), Retirement, 1> =
    Endpoint::delete("/admin/v1/coordinators/{number}", Access::Operator);
/// Copies a coordinator's usage records to another one for a moment, before its removal.
pub const COPY_USAGE: Endpoint<(), UsageCopy, 1> =
    Endpoint::post("/admin/v1/coordinators/{number}/usage", Access::Operator);

pub(crate) const ROUTES: &[Route] = &[LIST.route, REMOVE.route, COPY_USAGE.route];

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct UsageCopy {
    /// Number of records that this call has copied.
    pub records: u64,
    /// Whether a further call would copy more.
    pub has_more: bool,
    /// Why the rest cannot be copied.
    pub problem: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Retirement {
    #[serde(flatten)]
    pub removal: Removal,
    /// Only if a coordinator removed itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub handover: Option<Handover>,
}

/// What a coordinator passed on before it left.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Handover {
    /// The team's URL at the coordinator that opened it.
    pub url: Option<String>,
    /// Why none did, although this one served the team.
    pub url_problem: Option<String>,
    /// The holder of the grant that the machine's node now has.
    pub operator: Option<String>,
    pub operator_problem: Option<String>,
}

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
    /// Whether the coordinator refuses all requests, because it takes itself for removed. `None` for the answering
    /// coordinator, and for any that is not connected.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retired: Option<bool>,
    /// The coordinator whose notice has retired it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub removed_by: Option<u64>,
    /// Whether the coordinator was restored, and has waited for the others for 10 s.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub waits: bool,
    /// The parts of its state that differ from the answering coordinator's at one log index, such as "API keys".
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub differs_in: Vec<String>,
    /// Only for the answering coordinator: the words of another one that refuses it as a duplicate, while it has no quorum.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub duplicate: Option<String>,
    /// Whether a wrong clock, its own or the answering coordinator's, keeps the two apart.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub clock_differs: bool,
    /// Whether its Pomona is too old to get a session with another coordinator.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub refused: bool,
}

impl CoordinatorStatus {
    /// Whether the coordinator is in reach, can write and does not wait, as it must to count for a quorum.
    pub fn takes_part(&self) -> bool {
        (self.this || self.connected) && self.stopped.is_none() && !self.waits
    }
}

/// Whether a majority of the voters takes part.
pub fn has_quorum(coordinators: &[CoordinatorStatus]) -> bool {
    let voters = || coordinators.iter().filter(|one| one.votes);
    2 * voters().filter(|one| one.takes_part()).count() > voters().count()
}
