//! Gates: thresholds of a node that act when they are passed, through the offload ladder and the planner.
//!
//! What they are is data ([`rules`]). Every coordinator keeps a [`GateWatch`]: what was measured, and since when it is
//! too much. Only the leader commits its transitions. How far each gate has acted is replicated with the evidence
//! ([`GateBook`]), so the next leader goes on from there.
//!
//! A gate acts as stress of the ladder, up to its own level and at once, and in the planner, which moves or refuses a
//! model. What cannot be measured neither trips nor clears a gate.
//!
//! **Kills** are exits of the engine by a signal that memory explains. The node writes down what runs, so that its
//! next start finds a kill that ended the node as well. System reports may come ten minutes late.

mod speed;
mod swap;
mod tail;
mod times;
mod watched;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pomona_common::policy::gate::{Gate, Stage};
use pomona_common::{ModelName, NodeId};

use rules::rule;
use times::SILENCE_TIMEOUT;
use watched::{GateTracker, Observation};

use crate::command::Command;
use crate::ladder::{Ladder, NodeSignals};
pub use crate::records::gate_rules as rules;
pub use crate::records::gates::{GateBook, NodeKills, Open, Sample, Subject, Ticket, Transition};
use crate::state::ClusterState;

/// A node that was away for so long has no load that its gates could be about.
const ABSENCE_TIMEOUT: Duration = Duration::from_mins(10);

/// What an operator chooses.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct GateOptions {
    /// All swap in use counts, whenever and by whatever it came.
    pub literal_swap: bool,
}

/// What a coordinator remembers.
#[derive(Debug, Clone, Default)]
pub struct GateWatch {
    choices: GateOptions,
    nodes: BTreeMap<NodeId, GateTracker>,
    /// Since when nodes with gates that are not clear are away.
    away: BTreeMap<NodeId, Duration>,
}

impl GateWatch {
    /// One that has seen nothing yet.
    pub fn new(choices: GateOptions) -> Self {
        Self { choices, ..Self::default() }
    }

    /// The transitions that are due: at most one for each gate of a node. `now` is of a clock that stands
    /// still while the machine sleeps; `signals` are of the nodes that are connected.
    pub fn steps(
        &mut self,
        state: &ClusterState,
        signals: &BTreeMap<NodeId, NodeSignals>,
        now: Duration,
        now_s: u64,
    ) -> Vec<Command> {
        // A session that is dialled anew is there again by then.
        self.nodes.retain(|id, watched| {
            signals.contains_key(id) || now.saturating_sub(watched.looked) <= SILENCE_TIMEOUT
        });
        let mut due = Vec::new();
        for (id, node) in signals {
            let Some(record) = state.nodes.get(id) else {
                continue;
            };
            let observation = self.observation(state, *id, &record.name, node, signals, (now, now_s));
            self.nodes.entry(*id).or_default().observe(observation, &mut due);
        }
        self.clear_away(state, signals, now, now_s, &mut due);
        // Of nodes that are not there as well.
        for (id, known) in &state.gates.kills {
            let causes = signals.get(id).map(|node| &node.kill_causes);
            kills(state, (*id, known, causes), now_s, &mut due);
        }
        due.into_iter().map(|transition| Command::PassGate(Box::new(transition))).collect()
    }

    /// A follower's round: keeps the timers of the gates and of the ladder running, and commits nothing.
    pub fn follow(
        &mut self,
        ladder: &mut Ladder,
        state: &ClusterState,
        mut signals: BTreeMap<NodeId, NodeSignals>,
        now: Duration,
        now_s: u64,
    ) {
        self.steps(state, &signals, now, now_s);
        // A follower that is cut off sees every node absent.
        self.away.clear();

        self.advise(state, &mut signals, now, now_s);
        ladder.steps(state, &signals, now, now_s);
    }

    /// What the ladder needs to know of each node: why its answers are late, and which model makes room.
    pub fn advise(
        &self,
        state: &ClusterState,
        signals: &mut BTreeMap<NodeId, NodeSignals>,
        now: Duration,
        now_s: u64,
    ) {
        let advice = signals.iter().filter_map(|(id, node)| {
            let (watched, record) = (self.nodes.get(id)?, state.nodes.get(id)?);
            let observation = self.observation(state, *id, &record.name, node, signals, (now, now_s));
            Some((*id, (watched.late(), watched.spare(observation))))
        });
        let advice: BTreeMap<NodeId, _> = advice.collect();
        for (id, (late, spare)) in advice {
            if let Some(node) = signals.get_mut(&id) {
                (node.late, node.spare) = (late, spare);
            }
        }
    }

    fn observation<'a>(
        &self,
        state: &'a ClusterState,
        id: NodeId,
        name: &'a str,
        node: &'a NodeSignals,
        signals: &'a BTreeMap<NodeId, NodeSignals>,
        (now, now_s): (Duration, u64),
    ) -> Observation<'a> {
        Observation { state, id, name, choices: self.choices, node, signals, now, now_s }
    }

    /// Clears what was measured of nodes that are away: when they come back it is measured anew.
    fn clear_away(
        &mut self,
        state: &ClusterState,
        signals: &BTreeMap<NodeId, NodeSignals>,
        now: Duration,
        now_s: u64,
        due: &mut Vec<Transition>,
    ) {
        let open = &state.gates.open;
        self.away.retain(|id, _| open.contains_key(id) && !signals.contains_key(id));
        for id in open.keys().filter(|id| !signals.contains_key(id)) {
            let since = *self.away.entry(*id).or_insert(now);
            if now.saturating_sub(since) < ABSENCE_TIMEOUT {
                continue;
            }
            let measured = state.gates.of(*id).filter(|((gate, _), _)| *gate != Gate::Kills);
            due.extend(measured.map(|(subject, open)| Transition {
                number: 0,
                node: *id,
                subject: subject.clone(),
                from: open.stage,
                to: Stage::Clear,
                at_s: now_s,
                reason: "the node is offline".into(),
                samples: Vec::new(),
                relocates: None,
                ticket: None,
            }));
        }
    }
}

/// Transitions of the kills gate, which goes by what is replicated already.
fn kills(
    state: &ClusterState,
    (id, known, causes): (NodeId, &NodeKills, Option<&BTreeMap<ModelName, String>>),
    now_s: u64,
    due: &mut Vec<Transition>,
) {
    let rule = rule(Gate::Kills);
    let name = state.nodes.get(&id).map_or("", |record| &record.name);
    let known: BTreeMap<&ModelName, Vec<u64>> = known.within_week(now_s).collect();
    let open = state.gates.of(id).filter_map(|((gate, model), _)| match gate {
        Gate::Kills => model.as_ref(),
        _ => None,
    });
    let models: BTreeSet<&ModelName> = known.keys().copied().chain(open).collect();
    for model in models {
        let at_s = known.get(model).map_or_default(Vec::as_slice);
        let subject = (Gate::Kills, Some(model.clone()));
        let stage = state.gates.stage(id, &subject);
        let too_many = at_s.len() as f32 > rule.limit;
        let to = if too_many { Stage::Tripped } else { Stage::Clear };
        if stage == to {
            continue;
        }
        let text = format!(
            "the engine of {name} is killed when it runs {}: give the model its own machine (`pomona token \
             create --role rented`), or use a smaller quantization. It stays until another node has it; after \
             that `pomona gates forgive` allows it again",
            model
        );
        let mut reason = format!("{} kills of the engine with {model} within 7 days", at_s.len());
        if let Some(cause) = causes.and_then(|causes| causes.get(model)).filter(|_| too_many) {
            reason += &format!("; the latest: {cause}");
        }
        due.push(Transition {
            number: 0,
            node: id,
            subject,
            from: stage,
            to,
            at_s: now_s,
            reason,
            samples: at_s.iter().map(|at_s| Sample::ago(now_s.saturating_sub(*at_s), 1.0)).collect(),
            relocates: None,
            ticket: too_many.then_some(text),
        });
    }
}

/// Whether these kills, as a node's process counts them, are known already.
pub fn are_counted(
    state: &ClusterState,
    node: NodeId,
    instance: u64,
    totals: &BTreeMap<ModelName, u64>,
) -> bool {
    let kills = state.gates.kills.get(&node);
    totals
        .iter()
        .filter(|(model, _)| state.catalogue.contains_key(*model))
        .all(|(model, total)| kills.map_or(0, |kills| kills.counted(instance, model)) >= *total)
}

#[cfg(test)]
mod tests;
