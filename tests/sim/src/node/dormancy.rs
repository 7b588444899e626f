//! A laptop's dormant models: the product's `ModelClocks`, driven as `node/src/supervisor` does.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pomona_common::machine::capacity::NodeCapacity;
use pomona_common::machine::report::EngineReport;
use pomona_common::{Bytes, MachineRole, ModelName};
use pomona_node_decide::dormancy::{ModelClocks, has_room_to_wake};

use super::Node;

/// The default of `node.free_after_minutes`.
const FREE_AFTER: Duration = Duration::from_mins(30);

#[derive(Default)]
pub(super) struct Dormancy {
    clocks: ModelClocks,
    /// Models that are pinned here or always kept.
    pub(super) kept: BTreeSet<ModelName>,
    /// The models that must not be loaded before a request comes.
    pub(super) asleep: BTreeSet<ModelName>,
    /// The models that are reported as loaded although they are not, with their contexts.
    pub(super) listed: BTreeMap<ModelName, Option<u32>>,
}

impl Dormancy {
    pub(super) fn on_request(&mut self, model: &ModelName, now: u64) {
        self.clocks.note_use(model, Duration::from_millis(now));
        self.asleep.remove(model);
    }

    pub(super) fn add_to_report(&self, mut report: EngineReport) -> EngineReport {
        for model in self.listed.keys() {
            report.models.entry(model.clone()).or_default();
        }
        report
    }

    pub(super) fn add_to_capacity(&self, mut capacity: NodeCapacity) -> NodeCapacity {
        if let Some(engine) = &mut capacity.engine {
            engine
                .contexts
                .extend(self.listed.iter().filter_map(|(model, context)| Some((model.clone(), (*context)?))));
        }
        capacity
    }
}

impl Node {
    pub fn is_dormant(&self, model: &ModelName) -> bool {
        self.dormancy.asleep.contains(model)
    }

    pub(super) fn without_room_to_wake(&self) -> BTreeSet<ModelName> {
        let has_room = |bytes| {
            let available = self.mac.report().memory_available.value().map(Bytes::get);
            has_room_to_wake(bytes, available, self.is_short_of_memory())
        };
        let dormant = self.stored.iter().filter(|record| self.is_dormant(&record.name));
        dormant.filter(|record| !has_room(record.weight_bytes)).map(|record| record.name.clone()).collect()
    }

    /// Chooses the models that become dormant, which [`Node::follow_target`] then unloads.
    pub(super) fn review_dormancy(&mut self, target: &BTreeSet<ModelName>, now: u64) {
        if self.mac.kind.role != MachineRole::Laptop {
            return;
        }

        let (now, is_short) = (Duration::from_millis(now), self.is_short_of_memory());
        let (engine, Dormancy { clocks, kept, asleep, listed }) = (&self.engine, &mut self.dormancy);
        clocks.retain(target);
        asleep.retain(|model| target.contains(model) && !kept.contains(model));
        listed.retain(|model, _| target.contains(model) && !engine.has(model));

        for model in engine.models().map(|record| &record.name).filter(|model| !kept.contains(*model)) {
            if engine.asked().any(|(_, request)| request.model == *model) {
                clocks.note_use(model, now);
            }

            clocks.note_loaded(model, now);
            if clocks.is_due(model, FREE_AFTER, is_short, now) {
                asleep.insert(model.clone());
                listed.insert(model.clone(), engine.capacity().context(model));
            }
        }
    }
}
