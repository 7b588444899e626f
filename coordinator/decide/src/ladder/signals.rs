//! What the ladder sees of a node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use pomona_common::machine::capacity::NodeCapacity;
use pomona_common::machine::conditions::Supply;
use pomona_common::machine::gate_counters::{GateCounters, Speeds};
use pomona_common::machine::report::{NodeReport, Thermal};
use pomona_common::protocol::node_facts::NodeFacts;
use pomona_common::unit::Reading;
use pomona_common::{Audience, Bytes, Class, ModelName, NodeId, Watts};
use pomona_routing::{Drawbacks, ReportAge};

use crate::batch_slots::batch_slots;
use crate::fitness::Vitals;
use crate::state::ClusterState;

/// What a node's last report says about its stress and its work.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct NodeSignals {
    /// Power of the whole machine.
    pub power: Reading<Watts>,
    /// Chip or processor name.
    pub chip: String,
    pub supply: Option<Supply>,
    pub low_power: Option<bool>,
    pub thermal: Option<Thermal>,
    /// Memory pressure in percent.
    pub pressure: Option<f32>,
    /// Whether the own work of a person at it, such as a build, keeps it busy. A call only lowers the power target,
    /// which the node does by itself (`Warmth` in `pomona_node_decide`).
    pub occupied: bool,
    /// Whether it is known to be unattended.
    pub is_alone: bool,
    /// Whether a person is known to be at it.
    pub is_attended: bool,
    /// Batch sequences in a slot.
    pub running: u32,
    /// Batch sequences that wait for one.
    pub waiting: u32,
    /// Whether the node gives batch no time by itself (`Pacer` in `pomona_node_decide`).
    pub stands: bool,
    /// Slots for batch that are neither taken nor waited for.
    pub free_slots: u32,
    pub loaded: BTreeSet<ModelName>,
    /// Loaded models that have requests.
    pub busy: BTreeSet<ModelName>,
    /// Bytes of weights of the loaded models.
    pub weights: BTreeMap<ModelName, u64>,
    /// Bytes of swap in use.
    pub swap_used: Option<u64>,
    /// Bytes written to swap since the system started.
    pub swapped_out: Option<u64>,
    /// The engine's share of the memory, percent.
    pub resident: Option<f32>,
    /// Reported kills and answers, if any yet.
    pub gate_counters: Option<Arc<GateCounters>>,
    /// Cause of the latest kill of its engine, by the model to blame.
    pub kill_causes: BTreeMap<ModelName, String>,
    /// Speed of answers, once reported.
    pub speeds: Option<Speeds>,
    /// Why interactive answers are late or slow, if they are.
    pub late: Option<String>,
    /// The model to unload first when memory is short, if any.
    pub spare: Option<ModelName>,
    pub facts: Arc<NodeFacts>,
    pub audience: Audience,
    pub report_age: ReportAge,
}

impl NodeSignals {
    /// Part of every text in [`Self::late`]. Stored reasons are recognised by these words.
    pub(crate) const LATE_MARK: &str = "of interactive requests";

    pub fn drawbacks(&self, id: NodeId, state: &ClusterState, model: &ModelName, now_s: u64) -> Drawbacks {
        state.drawbacks(id, Vitals::of(&self.facts, self.report_age, model), model, now_s)
    }

    /// What the last report says.
    pub fn of(report: &NodeReport, gate_counters: Option<Arc<GateCounters>>, report_age: ReportAge) -> Self {
        let machine = &report.machine;
        let conditions = &machine.conditions;
        let activity = &conditions.activity;
        let is_alone = activity.is_unattended();
        let mut signals = Self {
            power: machine.power,
            chip: machine.chip.clone(),
            supply: conditions.supply.value(),
            low_power: conditions.low_power.value(),
            thermal: machine.thermal.value(),
            pressure: machine.pressure.value().map(|percent| percent.get()),
            occupied: !is_alone && activity.indexing.value() == Some(true),
            is_alone,
            is_attended: !is_alone && activity.idle_s.value().is_some(),
            swap_used: machine.swap_used.value().map(Bytes::get),
            swapped_out: gate_counters
                .as_ref()
                .and_then(|gate_counters| gate_counters.swapped_out.value())
                .map(Bytes::get),
            resident: resident(report, 0),
            gate_counters,
            report_age,
            ..Self::default()
        };
        if let Some(engine) = &report.engine {
            let taken: u32 = engine.classes.values().map(|class| class.running + class.waiting).sum();
            signals.free_slots = engine.knobs.total_slots.saturating_sub(taken);
            if let Some(batch) = engine.classes.get(&Class::Batch) {
                (signals.running, signals.waiting) = (batch.running, batch.waiting);
            }
            signals.stands = engine.standing() > 0 && !engine.knobs.batch.is_paused();
            let of_batch = batch_slots(engine).saturating_sub(signals.batch());
            signals.free_slots = signals.free_slots.min(of_batch);
            let weights = engine.models.iter();
            signals.weights = weights.map(|(name, model)| (name.clone(), model.weight_bytes)).collect();
            signals.loaded = engine.models.keys().cloned().collect();
            let works = engine.models.iter().filter(|(_, model)| model.running + model.waiting > 0);
            signals.busy = works.map(|(name, _)| name.clone()).collect();
        }
        signals
    }

    /// Leaves cached prefixes out of the engine's residency. An automatic budget fills with them by design, and they
    /// are evicted when memory is short. A configured budget counts whole, because it may exceed the machine.
    pub fn discount_cache(&mut self, report: &NodeReport, capacity: &NodeCapacity) {
        if capacity.is_automatic {
            self.resident = resident(report, capacity.evictable());
        }
    }

    /// Number of batch sequences on the node.
    pub fn batch(&self) -> u32 {
        self.running + self.waiting
    }
}

/// The engine's footprint, percent of physical memory; its RSS where a system reports no footprint. RSS excludes
/// Metal's memory and includes mapped weights.
fn resident(report: &NodeReport, evictable: u64) -> Option<f32> {
    if report.engine.is_none() {
        return Some(0.0);
    }
    let machine = &report.machine;
    let engine = machine.engine;
    let bytes = engine.footprint.value().or(engine.rss.value())?.get();
    let total = machine.memory_total.value()?.get().max(1);
    Some((100.0 * bytes.saturating_sub(evictable) as f64 / total as f64) as f32)
}

#[cfg(test)]
mod tests {
    use pomona_common::Percent;
    use pomona_common::machine::capacity::EngineCapacity;
    use pomona_common::machine::conditions::PRESENT_S;
    use pomona_common::machine::report::EngineReport;

    use super::*;

    /// Changes one reading of a report at a time.
    #[test]
    fn reports_map_to_ladder_signals() {
        let seen = |change: fn(&mut NodeReport)| {
            let mut report = NodeReport::default();
            report.machine.memory_total = Reading::Measured(Bytes(100));
            report.engine = Some(EngineReport::default());
            change(&mut report);
            NodeSignals::of(&report, None, ReportAge::NOW)
        };
        let nothing = seen(|_| {});
        assert!(!nothing.is_alone && !nothing.is_attended && !nothing.occupied);
        let builds = seen(|report| report.machine.conditions.activity.indexing = Reading::Measured(true));
        assert!(builds.occupied && !builds.is_alone);
        let locked = seen(|report| {
            let activity = &mut report.machine.conditions.activity;
            (activity.locked, activity.indexing) = (Reading::Measured(true), Reading::Measured(true));
        });
        assert!(locked.is_alone && !locked.occupied, "nobody waits for that build");
        for (idle_s, is_alone) in [(PRESENT_S, false), (PRESENT_S + 1, true)] {
            let mut report = NodeReport::default();
            report.machine.conditions.activity.idle_s = Reading::Measured(idle_s);
            let signals = NodeSignals::of(&report, None, ReportAge::NOW);
            assert_eq!((signals.is_alone, signals.is_attended), (is_alone, !is_alone));
        }
        let saves = seen(|report| report.machine.conditions.low_power = Reading::Measured(true));
        assert_eq!(saves.low_power, Some(true));
        let unplugged = seen(|report| report.machine.conditions.supply = Reading::Measured(Supply::Battery));
        assert_eq!(unplugged.supply, Some(Supply::Battery));
        let pressed = seen(|report| report.machine.pressure = Reading::Measured(Percent(91.0)));
        assert_eq!(pressed.pressure, Some(91.0));
        // Metal's memory is in the footprint alone.
        let rss = seen(|report| report.machine.engine.rss = Reading::Measured(Bytes(20)));
        assert_eq!(rss.resident, Some(20.0));
        let both = seen(|report| {
            let engine = &mut report.machine.engine;
            (engine.rss, engine.footprint) = (Reading::Measured(Bytes(20)), Reading::Measured(Bytes(83)));
        });
        assert_eq!(both.resident, Some(83.0));
    }

    #[test]
    fn cached_prefixes_of_an_automatic_budget_are_not_resident() {
        let mut report = NodeReport { engine: Some(EngineReport::default()), ..NodeReport::default() };
        report.machine.memory_total = Reading::Measured(Bytes(100));
        report.machine.engine.footprint = Reading::Measured(Bytes(83));
        for (is_automatic, percent) in [(true, 53.0), (false, 83.0)] {
            let capacity = NodeCapacity {
                is_automatic,
                gpu_limit: None,
                engine: Some(EngineCapacity { cached: 30, ..EngineCapacity::default() }),
            };
            let mut signals = NodeSignals::of(&report, None, ReportAge::NOW);
            signals.discount_cache(&report, &capacity);
            assert_eq!(signals.resident, Some(percent));
        }
    }
}
