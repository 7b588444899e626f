//! Finds a Mac's drawbacks. [`Drawback::effect`] says what each means for a purpose.

use pomona_common::protocol::illness::{Illness, Symptom};
use pomona_common::protocol::node_facts::NodeFacts;
use pomona_common::{ModelName, NodeId, ShedLevel};
use pomona_routing::{Drawback, Drawbacks, Purpose, ReportAge};

use crate::state::ClusterState;

/// What a node's own reports say against it, for one model.
#[derive(Debug, Clone, Copy, Default)]
pub struct Vitals {
    pub report_age: ReportAge,
    pub illness: Option<Illness>,
    pub lacks_room_to_wake: bool,
}

impl Vitals {
    pub fn of(facts: &NodeFacts, report_age: ReportAge, model: &ModelName) -> Self {
        Self {
            report_age,
            illness: facts.illness,
            lacks_room_to_wake: facts.without_room_to_wake.contains(model),
        }
    }
}

impl ClusterState {
    pub fn drawbacks(&self, node: NodeId, vitals: Vitals, model: &ModelName, now_s: u64) -> Drawbacks {
        let symptom = vitals.illness.map(|illness| illness.symptom);
        let shed_level = self.shedding(node).shed_level;

        let holds = |drawback: &Drawback| match drawback {
            Drawback::Failing => symptom == Some(Symptom::Failing),
            Drawback::Silent => matches!(symptom, Some(Symptom::Silent { .. })),
            Drawback::Draining => self.availability(node, now_s).is_draining(),
            Drawback::Relocating => self.gates.relocates(node, model, now_s),
            Drawback::Stopped => self.is_stopped_on(model, node),
            Drawback::Unloading => shed_level == ShedLevel::Unload,
            Drawback::Shedding => shed_level > ShedLevel::Normal,
            Drawback::Late => vitals.report_age.is_late(),
            Drawback::NoRoomToWake => vitals.lacks_room_to_wake,
            Drawback::Slow => matches!(symptom, Some(Symptom::Slow { .. })),
        };
        Drawback::ALL.into_iter().filter(holds).collect()
    }

    /// Whether jobs send lines for a node's slots. An ill node that asks for a trial gets it from them.
    pub fn is_open_to_jobs(&self, node: NodeId, vitals: Vitals, model: &ModelName, now_s: u64) -> bool {
        let illness = vitals.illness.filter(|illness| !illness.wants_trial);
        self.drawbacks(node, Vitals { illness, ..vitals }, model, now_s).allow(Purpose::JobWindow)
    }
}
