//! Invariants that every command of a leader has to keep, written down from what Pomona promises and not from how it
//! decides.

use std::collections::BTreeSet;

use pomona_common::{Class, ModelName, NodeId, Request, ShedLevel};
use pomona_decide::{ClusterState, Command, PlanStep, STALLED_REASON, ShedRecord};

use crate::node::Node;
use crate::world::World;

/// Memory of every machine that nothing is planned for, in bytes.
const RESERVE_BYTES: u64 = 2 << 30;
/// Minimum milliseconds between a step down and the next step up; the second holds for a cause that lasts, the third
/// where memory is short, the chip throttles or a gate has waited for its own time.
const STEP_UP_DELAY_MS: u64 = 60_000;
const LASTING_STEP_UP_DELAY_MS: u64 = 20_000;
const URGENT_STEP_UP_DELAY_MS: u64 = 3_000;
/// The same where batch gets no time and another node takes it.
const STALLED_STEP_UP_DELAY_MS: u64 = 3_000;
/// Words from the reasons of the causes that last.
const LASTING_CAUSES: [&str; 3] = ["battery", "low-power mode", "leaves no room while it is in use"];
/// No Mac draws as much.
const MAX_WATTS: f64 = 500.0;

/// A step of the ladder: the node, where it was, and where it comes to.
pub(crate) fn step_of(command: &Command) -> Option<(NodeId, ShedLevel, &ShedRecord)> {
    match command {
        Command::Shed { node, seen, shed } | Command::Unload { node, seen, shed, .. } => {
            Some((*node, *seen, shed))
        }
        _ => None,
    }
}

impl World {
    /// Notes what a coordinator's command breaks.
    pub(crate) fn check(&mut self, number: u64, command: &Command) {
        let state = &self.coordinators[number as usize - 1].state;
        let mut broken = match command {
            Command::Replan { step, .. } => self.plan_breaks(state, step),
            _ => Vec::new(),
        };
        if let Command::Unload { node, model, .. } = command {
            let waits = |node: &&Node| {
                let asked = node.engine.asked();
                asked.map(|(_, one)| one).any(|one| one.class == Class::Interactive && one.model == *model)
            };
            let its = self.nodes.iter().find(|one| one.id == *node).filter(waits);
            broken.extend(
                its.map(|node| format!("{} loses {model}, which a person waits for", node.id.short())),
            );
        }
        if let Some((node, seen, shed)) = step_of(command) {
            let last = self.shed_levels.iter().rev().find(|(_, id, ..)| *id == node);
            let fell = last.filter(|(_, _, from, to)| to < from);
            let mentions = |why: &str| shed.reason.contains(why);
            let may_after = match () {
                () if mentions(STALLED_REASON) => STALLED_STEP_UP_DELAY_MS,
                () if mentions("memory") || mentions("thermal") => URGENT_STEP_UP_DELAY_MS,
                () if LASTING_CAUSES.into_iter().any(mentions) => LASTING_STEP_UP_DELAY_MS,
                () => STEP_UP_DELAY_MS,
            };
            let shed_level = shed.shedding.shed_level;
            let swings = fell.is_some_and(|(at, ..)| shed_level > seen && self.now < at + may_after);
            // A gate that has just tripped is in the log already.
            if swings && !self.agreed().gates.shed_levels(node).any(|(wanted, _)| wanted >= shed_level) {
                broken.push(format!("{} swings: {}", node.short(), shed.reason));
            }
            // `70 W, over the power budget of 45 W`: no reason may cite an implausible reading.
            let watts = shed.reason.split(" W, over the power budget").next();
            let watts = watts.and_then(|text| text.parse::<f64>().ok());
            if watts.is_some_and(|watts| !(0.0..MAX_WATTS).contains(&watts)) {
                broken.push(format!("{} is relieved for {}", node.short(), shed.reason));
            }
        }
        let now = self.now;
        self.broken.extend(broken.into_iter().map(|text| format!("{now}: {text}")));
    }

    /// Checks a request that a coordinator sends.
    pub(crate) fn check_does_not_queue_beside_idle(&mut self, number: u64, to: NodeId, request: &Request) {
        let (now, now_s) = (self.now, self.now_s_at(number));
        if let Some(idle) = self.coordinator(number).idle_beside_queue(to, request, now, now_s) {
            let class = request.class;
            self.broken.push(format!(
                "{now}: {class} work queues at {}, and {} is idle",
                to.short(),
                idle.short()
            ));
        }
    }

    fn plan_breaks(&self, state: &ClusterState, step: &PlanStep) -> Vec<String> {
        let now_s = self.now_s();
        let mut broken = Vec::new();
        for node in &self.nodes {
            let moves = step.moves.iter().filter(|one| one.node == node.id);
            let (loads, unloads): (Vec<_>, Vec<_>) = moves.partition(|one| one.load);
            if loads.is_empty() {
                continue;
            }
            let name = node.id.short();
            if state.availability(node.id, now_s).is_draining() {
                broken.push(format!("{name} is drained, and {} is planned there", loads[0].model));
            }
            let before = state.plan.nodes.get(&node.id).map(|target| &target.models);
            let mut holds: BTreeSet<&ModelName> =
                before.into_iter().flat_map(|models| models.keys()).collect();
            holds.retain(|model| unloads.iter().all(|one| one.model != **model));
            holds.extend(loads.iter().map(|one| &one.model));
            let records = holds.iter().filter_map(|model| state.catalogue.get(*model));
            let weights: u64 = records.map(|record| record.weight_bytes).sum();
            let needed = weights + node.kv_budget() + RESERVE_BYTES;
            if needed as f64 > node.mac.total() {
                let total = node.mac.total() / 1e9;
                let needed = needed as f64 / 1e9;
                broken.push(format!("{name} has {total:.1} GB, and {needed:.1} GB are planned for"));
            }
        }
        broken
    }
}
