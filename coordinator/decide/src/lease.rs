//! Rented machines leave before their lease ends: drained, then told to destroy what they hold, then
//! shut out.
//!
//! The leader drains a rented node, then writes `Evict`, which every coordinator passes on. The node removes
//! everything below its folder, the membership last, reports that and ends; then it is revoked. By its own clock it
//! does the same twenty seconds after the end. What it hears of its lease has the index of the log, so a coordinator
//! that lags behind cannot change it back.

use pomona_common::NodeId;

use crate::command::Command;
pub use crate::records::lease::{DRAIN_S, Lease, Leases, Phase};
use crate::state::ClusterState;

/// What the leader has to do about leases now.
pub fn due(state: &ClusterState, now_s: u64) -> Vec<Command> {
    let leases = state.leases.of_nodes.iter();
    let command = |(node, lease): (&NodeId, &Lease)| match lease.phase(now_s) {
        Phase::Running | Phase::Draining { .. } => None,
        Phase::Evicting => {
            (!lease.evicting).then_some(Command::Evict { node: *node, seen: Some(*lease), now_s })
        }
        Phase::Over => Some(Command::EndLease {
            node: *node,
            seen: *lease,
            // Rent ends with the lease, also when no leader ran then.
            now_s: lease.ends_s,
        }),
    };
    leases.filter_map(command).collect()
}
