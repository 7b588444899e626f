//! Explains why batch work gets no time.

use std::collections::BTreeMap;

use pomona_common::unit::Reading;
use pomona_common::{NodeId, ShedLevel};
use serde::Serialize;

use super::{NodeSignals, room};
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
    let shed = state.offload.shed.get(&id);
    let shed = shed.filter(|shed| shed.shedding.shed_level > ShedLevel::Normal);
    let watts = |reading: &Reading<pomona_common::Watts>| reading.value().map(|watts| watts.get());
    let reason = match (shed, watts(&node.power), state.comfort(id, &node.chip)) {
        (Some(shed), ..) => shed.reason.clone(),
        (None, Some(watts), Some(comfort)) if watts > comfort.get() => {
            format!("it draws {watts:.0} W, over its power budget of {:.0} W", comfort.get())
        }
        (None, Some(_), Some(comfort)) => {
            format!("it is cooling down to its power budget of {:.0} W", comfort.get())
        }
        (None, ..) => "it is low on memory".to_owned(),
    };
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
