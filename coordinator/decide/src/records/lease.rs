//! Leases of rented machines, and their phases.

use std::collections::BTreeMap;

use pomona_common::{NodeId, TokenId};
use serde::{Deserialize, Serialize};

/// How long before its end a lease is drained, unless it says otherwise, in seconds.
pub const DRAIN_S: u64 = 600;
/// Eviction takes the last `1 / EVICT_SHARE` of the drain, because destroying a machine takes time as well.
const EVICT_SHARE: u64 = 5;

/// The time for which a machine is rented.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    /// Its end, in seconds since 1970.
    pub ends_s: u64,
    /// How long before that the machine is drained, in seconds.
    pub drain_s: u64,
    /// Whether the machine has been told to destroy what it holds: nothing takes that back.
    pub evicting: bool,
}

/// Where a lease stands.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    Running,
    /// It gives up what it has, until this time in seconds since 1970.
    Draining {
        until_s: u64,
    },
    /// It is to destroy what it holds.
    Evicting,
    /// Its time is over: it is shut out, whatever it has done.
    Over,
}

impl Lease {
    /// A lease up to `ends_s`, in seconds since 1970.
    pub fn until(ends_s: u64, drain_s: u64) -> Self {
        Self { ends_s, drain_s, evicting: false }
    }

    /// Where it stands at `now_s`.
    pub fn phase(&self, now_s: u64) -> Phase {
        let evict_s = self.ends_s.saturating_sub((self.drain_s / EVICT_SHARE).max(1));
        match now_s {
            _ if now_s >= self.ends_s => Phase::Over,
            _ if self.evicting || now_s >= evict_s => Phase::Evicting,
            _ if now_s >= self.ends_s.saturating_sub(self.drain_s) => Phase::Draining { until_s: evict_s },
            _ => Phase::Running,
        }
    }
}

/// The leases of a cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Leases {
    /// What a machine gets that joins with a token.
    pub of_tokens: BTreeMap<TokenId, Lease>,
    pub of_nodes: BTreeMap<NodeId, Lease>,
}

impl Leases {
    /// The time at which a node that is removed at `now_s` has left. Rent ends with the lease, also if no leader ran then.
    pub fn departure_s(&self, node: NodeId, now_s: u64) -> u64 {
        self.of_nodes.get(&node).map_or(now_s, |lease| lease.ends_s.min(now_s))
    }
}
