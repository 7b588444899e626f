//! How far the gates of the nodes have acted, with the evidence. Replicated: ladder, planner and operators
//! go by it on every coordinator, and after a change of leader.

use std::collections::{BTreeMap, VecDeque};

use pomona_common::policy::gate::{Gate, Stage};
use pomona_common::{ModelName, NodeId, ShedLevel};
use serde::{Deserialize, Serialize};

use crate::records::gate_rules::{Remedy, WEEK_S, rule};

/// Samples of one transition.
pub(crate) const MAX_SAMPLES: usize = 16;

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct GateBook {
    /// Gates that are not clear.
    pub open: BTreeMap<NodeId, BTreeMap<Subject, Open>>,
    /// The latest transitions, the newest last.
    pub transitions: VecDeque<Transition>,
    /// The latest tickets, the newest last.
    pub tickets: VecDeque<Ticket>,
    /// Engine kills by model.
    pub kills: BTreeMap<NodeId, NodeKills>,
    /// Models that gates moved away, and until when they stay so, in seconds since 1970.
    pub relocated: BTreeMap<NodeId, BTreeMap<ModelName, u64>>,
}

/// Which gate of a node; of kills, about which model.
pub type Subject = (Gate, Option<ModelName>);

/// A gate that is not clear.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Open {
    /// How far it has acted.
    pub stage: Stage,
    /// Since when, in seconds since 1970.
    pub since_s: u64,
    /// The measurement, as text for operators.
    pub reason: String,
    /// The model that it moved away last, if it did.
    pub relocates: Option<ModelName>,
}

/// A change of a gate's stage, with its evidence.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Transition {
    /// Counts all transitions of the cluster; what is written with the command does not matter.
    pub number: u64,
    pub node: NodeId,
    pub subject: Subject,
    /// How far it had acted.
    pub from: Stage,
    /// How far it does now.
    pub to: Stage,
    /// When, in seconds since 1970.
    pub at_s: u64,
    /// The measurement, as text for operators.
    pub reason: String,
    /// What was measured before, or while the remedy was in force; the oldest first.
    pub samples: Vec<Sample>,
    /// A model that is moved away.
    pub relocates: Option<ModelName>,
    /// What an operator is asked to do.
    pub ticket: Option<String>,
}

/// One measure, in the gate's unit.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct Sample {
    /// Seconds before the transition.
    pub ago_s: u32,
    pub value: f32,
}

impl Sample {
    pub(crate) fn ago(seconds: u64, value: f32) -> Self {
        let ago_s = u32::try_from(seconds).unwrap_or(u32::MAX);
        Self { ago_s, value }
    }
}

/// A request for an operator to act.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Ticket {
    /// Number of the transition that opened it, where its evidence is.
    pub number: u64,
    pub node: NodeId,
    pub subject: Subject,
    /// When it was opened, in seconds since 1970.
    pub opened_s: u64,
    /// Whether the gate has cleared since.
    pub closed: bool,
    /// What is asked for.
    pub text: String,
    /// The measurement, as text for operators.
    pub reason: String,
    /// Measurements that led to the ticket.
    pub samples: Vec<Sample>,
}

/// Engine kills on one node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeKills {
    /// The node's process that counted last, and how many of each model.
    pub(crate) counted: (u64, BTreeMap<ModelName, u64>),
    /// When, in seconds since 1970, the latest last.
    pub(crate) at_s: BTreeMap<ModelName, Vec<u64>>,
}

impl NodeKills {
    /// How many a process of the node has counted; one that was not known before counts from zero.
    pub(crate) fn counted(&self, instance: u64, model: &ModelName) -> u64 {
        let counted = self.counted.1.get(model).filter(|_| self.counted.0 == instance);
        counted.copied().unwrap_or_default()
    }

    /// When the engine was killed with a model within the last week.
    pub fn within_week(&self, now_s: u64) -> impl Iterator<Item = (&ModelName, Vec<u64>)> {
        let is_young = move |at_s: &u64| now_s.saturating_sub(*at_s) < WEEK_S;
        self.at_s.iter().map(move |(model, at_s)| (model, at_s.iter().copied().filter(is_young).collect()))
    }
}

impl GateBook {
    /// Number of the latest transition; 0 before the first.
    pub fn last_number(&self) -> u64 {
        self.transitions.back().map_or(0, |last| last.number)
    }

    /// How far each gate of a node has acted that is not clear; of kills, about any model.
    pub fn stages(&self, node: NodeId) -> BTreeMap<Gate, Stage> {
        let mut stages = BTreeMap::new();
        for ((gate, _), open) in self.of(node) {
            let stage: &mut Stage = stages.entry(*gate).or_default();
            *stage = open.stage.max(*stage);
        }
        stages
    }

    /// How far a gate has acted.
    pub fn stage(&self, node: NodeId, subject: &Subject) -> Stage {
        self.stage_since(node, subject).0
    }

    /// How far a gate has acted, and since when, in seconds since 1970; 0 for one that is clear.
    pub(crate) fn stage_since(&self, node: NodeId, subject: &Subject) -> (Stage, u64) {
        let open = self.open.get(&node).and_then(|open| open.get(subject));
        open.map_or((Stage::Clear, 0), |open| (open.stage, open.since_s))
    }

    /// The gates of a node that are not clear.
    pub fn of(&self, node: NodeId) -> impl Iterator<Item = (&Subject, &Open)> {
        self.open.get(&node).into_iter().flatten()
    }

    /// How far a node may shed work for its gates, and why. The power budget's gate is not among them:
    /// the ladder reads the watts themselves.
    pub fn shed_levels(&self, node: NodeId) -> impl Iterator<Item = (ShedLevel, String)> {
        let open = self.of(node).filter(|((gate, _), _)| *gate != Gate::Comfort);
        open.filter_map(|((gate, _), open)| {
            let rule = rule(*gate);
            let second = rule.secondary.filter(|_| open.stage == Stage::Escalated);
            let second = second.and_then(|(_, remedy)| remedy.shed_level());
            let shed_level = second.max(rule.remedy.shed_level())?;
            Some((shed_level, format!("its {gate} gate has {}: {}", open.stage, open.reason)))
        })
    }

    /// Whether a model is to leave a node once another one has it: the engine was killed with it too often there.
    pub fn quarantines(&self, node: NodeId, model: &ModelName) -> bool {
        self.open.get(&node).is_some_and(|open| open.contains_key(&(Gate::Kills, Some(model.clone()))))
    }

    /// Whether a model is to leave a node because the engine takes too much memory there.
    pub fn relocates(&self, node: NodeId, model: &ModelName, now_s: u64) -> bool {
        let until_s = self.relocated.get(&node).and_then(|models| models.get(model));
        until_s.is_some_and(|until_s| now_s < *until_s)
    }

    /// Has a model leave a node until then, as far as others have it.
    pub(crate) fn relocate(&mut self, node: NodeId, model: &ModelName, until_s: u64, now_s: u64) {
        let models = self.relocated.entry(node).or_default();
        models.retain(|_, until_s| now_s < *until_s);
        let known_s = models.entry(model.clone()).or_default();
        *known_s = (*known_s).max(until_s);
    }

    /// Whether an operator is asked for something already.
    pub(crate) fn has_ticket(&self, node: NodeId, subject: &Subject) -> bool {
        let mut open = self.tickets.iter().filter(|ticket| !ticket.closed);
        open.any(|ticket| ticket.node == node && ticket.subject == *subject)
    }

    /// The node, and its gate, for which something must not be done now.
    pub fn forbids(&self, remedy: Remedy) -> Option<(NodeId, Gate)> {
        let open = self.open.iter();
        let mut open = open.flat_map(|(node, gates)| gates.keys().map(|(gate, _)| (*node, *gate)));
        open.find(|(_, gate)| rule(*gate).forbidden.contains(&remedy))
    }
}
