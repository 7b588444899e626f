//! Explains why batch work gets no time.

use std::collections::BTreeMap;

use pomona_common::protocol::stall_cause::StallCause;
use pomona_common::{NodeId, ShedLevel};
use serde::Serialize;

use super::{Ladder, NodeSignals, room};
use crate::state::ClusterState;

/// Stalled batch work of a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct StalledBatch {
    /// Number of batch requests.
    pub requests: u32,
    /// Why they get no time.
    pub reason: String,
    /// Describes the next step to the user.
    pub next: &'static str,
}

impl StalledBatch {
    /// The next step if other nodes have room.
    pub const MOVING: &str = "they go to other nodes now";
}

pub fn standing(
    id: NodeId,
    signals: &BTreeMap<NodeId, NodeSignals>,
    state: &ClusterState,
    now_s: u64,
) -> Option<StalledBatch> {
    let is_paused = state.shedding(id).shed_level >= ShedLevel::Pause;
    let gets_none = |node: &&NodeSignals| node.batch() > 0 && (node.stands || is_paused);
    let node = signals.get(&id).filter(gets_none)?;

    // A node that the ladder has paused does not know why.
    let paused = is_paused.then(|| Ladder::present_record(id, signals, state, now_s)).flatten();
    let reason = paused.map_or_else(|| StallCause::describe(node.facts.stall_cause), |shed| shed.reason);

    Some(StalledBatch {
        requests: node.batch(),
        reason,
        next: if room(id, node, state, signals, now_s) >= node.batch() {
            StalledBatch::MOVING
        } else {
            "other nodes lack room for all of them: they resume here later, or move elsewhere one by one"
        },
    })
}
