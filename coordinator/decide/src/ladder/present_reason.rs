//! Explains why a node sheds work now.
//!
//! A stored record has the reason for its step. A level often outlasts that reason, so every coordinator derives the
//! present one from the node's latest report. That needs no leader and no entry in the log.

use std::collections::BTreeMap;

use pomona_common::protocol::stall_cause::StallCause;
use pomona_common::{NodeId, ShedLevel};

use super::stress::{PreviousVerdict, REASON_SEPARATOR, stress};
use super::{Ladder, NodeSignals, limits};
use crate::records::offload::ShedRecord;
use crate::state::ClusterState;

const RECOVERING: &str = "the overload has ended, and batch work returns step by step";

impl Ladder {
    /// A node's record for display, with the present reason. Without a report the reason for the last step stays.
    pub fn present_record(
        id: NodeId,
        signals: &BTreeMap<NodeId, NodeSignals>,
        state: &ClusterState,
        now_s: u64,
    ) -> Option<ShedRecord> {
        let mut shed = state.offload.shed.get(&id)?.clone();
        if let Some(reason) = present_reason(id, &shed, signals, state, now_s) {
            shed.reason = reason;
        }
        Some(shed)
    }
}

fn present_reason(
    id: NodeId,
    shed: &ShedRecord,
    signals: &BTreeMap<NodeId, NodeSignals>,
    state: &ClusterState,
    now_s: u64,
) -> Option<String> {
    if shed.shedding.shed_level == ShedLevel::Normal {
        return None;
    }
    let (node, role) = (signals.get(&id)?, state.nodes.get(&id)?.role);
    let own_cause = node.facts.stall_cause.filter(|cause| *cause != StallCause::Shedding);

    let before = PreviousVerdict { stressed: true, short: own_cause == Some(StallCause::MemoryPressure) };
    if let Some(stress) = stress(node, limits(id, role, node, state, signals, now_s), before) {
        return Some(stress.reason);
    }
    if let Some(cause) = own_cause {
        return Some(cause.to_string());
    }

    // Only the leader watches the times of answers, so its last finding stands until the next step.
    let late = shed.reason.split(REASON_SEPARATOR).find(|part| part.contains(NodeSignals::LATE_MARK));
    Some(late.unwrap_or(RECOVERING).to_owned())
}
