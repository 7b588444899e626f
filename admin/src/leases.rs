//! Leases of rented machines.

use pomona_decide::planner::copy_duration_s;
use pomona_decide::{Lease, Phase, lease};
use serde::{Deserialize, Serialize};

use crate::placement::LastCopy;
use crate::{Access, Changed, Endpoint, Route};

/// Sets the end of a node's lease.
pub const SET: Endpoint<LeaseTerms, Changed, 1> =
    Endpoint::put("/admin/v1/nodes/{node}/lease", Access::Operator);
/// Lets a node stay without an end.
pub const REMOVE: Endpoint<(), Changed, 1> =
    Endpoint::delete("/admin/v1/nodes/{node}/lease", Access::Operator);
/// Ends a node's lease now.
pub const EVICT: Endpoint<(), Eviction, 1> =
    Endpoint::post("/admin/v1/nodes/{node}/eviction", Access::Operator);

pub(crate) const ROUTES: &[Route] = &[SET.route, REMOVE.route, EVICT.route];

/// A lease from now on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LeaseTerms {
    /// Seconds until it ends.
    pub ends_in_s: u64,
    /// Seconds before the end at which the drain begins.
    #[serde(default = "default_drain_s")]
    pub drain_s: u64,
}

fn default_drain_s() -> u64 {
    lease::DRAIN_S
}

impl LeaseTerms {
    /// The lease that begins at `now_s`, in seconds since 1970.
    pub fn starting_at(self, now_s: u64) -> Lease {
        Lease::until(now_s.saturating_add(self.ends_in_s), self.drain_s)
    }

    /// Whether so many bytes can be expected to be copied before the machine deletes them.
    pub fn leave_time_to_copy(self, bytes: u64) -> bool {
        let phase = self.starting_at(0).phase(copy_duration_s(bytes));
        matches!(phase, Phase::Running | Phase::Draining { .. })
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Eviction {
    /// False if the node was being evicted already.
    pub changed: bool,
    /// Models that no remaining node stores.
    #[serde(default)]
    pub lost: Vec<LastCopy>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_lease_is_too_short_to_fetch_a_large_model() {
        let terms = |ends_in_s| LeaseTerms { ends_in_s, drain_s: 600 };
        assert!(terms(3600).leave_time_to_copy(20_000_000_000));
        assert!(!terms(600).leave_time_to_copy(20_000_000_000));
        assert!(!terms(100).leave_time_to_copy(1), "the eviction begins at once");
    }
}
