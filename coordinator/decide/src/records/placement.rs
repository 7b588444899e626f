//! What operators want of placement, and what the cluster remembers for it. Replicated.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;

use pomona_common::{MachineRole, ModelName, NodeId};
use serde::{Deserialize, Serialize};

/// That a model is in use is written down this often at most, in seconds; more often where a short
/// time to live needs it.
pub const USE_STEP_S: u64 = 60;

/// Time after its last request for which a model is in demand, in seconds.
pub const DEMAND_WINDOW_S: u64 = 3600;

/// See the module's documentation. Stored states of version 3 end where this begins, those of version 4
/// where it ends, see `pomona_raft`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Placement {
    /// What is wanted of models; the default of [`ModelPolicy`] for the others.
    pub policies: BTreeMap<ModelName, ModelPolicy>,
    /// Nodes that get no new models; the others are open.
    pub availability: BTreeMap<NodeId, Availability>,
    /// When a model was asked for last, in seconds since 1970; coarse.
    pub used_s: BTreeMap<ModelName, u64>,
    /// The moves of the latest plans, the newest last.
    pub history: VecDeque<PlanMoves>,
}

/// What is wanted of one model.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModelPolicy {
    /// How many nodes hold it.
    pub replicas: Replicas,
    /// The kinds of machine that may; empty means all.
    pub pools: BTreeSet<MachineRole>,
    /// Nodes that hold it if it fits there, whatever else speaks for others.
    pub pins: BTreeSet<NodeId>,
    /// Whether replicas prefer kinds of machine that have none yet.
    pub spread: bool,
    /// When it may be unloaded.
    pub keep: Keep,
}

impl ModelPolicy {
    /// Whether its pools admit this kind of machine.
    pub fn is_in_pool(&self, role: MachineRole) -> bool {
        self.pools.is_empty() || self.pools.contains(&role)
    }

    /// Whether the model never gives way to another one on this node.
    pub fn keeps_on(&self, node: NodeId) -> bool {
        self.keep == Keep::Always || self.pins.contains(&node)
    }

    /// Whether it asks for copies that this node may get: by a pin, or a number of replicas.
    pub fn copies_to(&self, node: NodeId) -> bool {
        self.replicas != Replicas::Everywhere || self.pins.contains(&node)
    }
}

/// How many nodes hold a model.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Replicas {
    /// Every node that stores it and has room; while it is in demand, also rack and rented machines that do not.
    #[default]
    Everywhere,
    Count(u32),
}

impl fmt::Display for Replicas {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Replicas::Everywhere => f.write_str("everywhere"),
            Replicas::Count(count) => count.fmt(f),
        }
    }
}

/// When a model may be unloaded.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Keep {
    /// When another one is asked for and needs the place, the least recently used first.
    #[default]
    WhileThereIsRoom,
    /// Likewise, and after so many seconds without a request. The next request loads it.
    Ttl(u64),
    /// Never, while the policy wants it.
    Always,
}

/// Whether a node takes replicas.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Availability {
    #[default]
    Open,
    /// Keeps its models and answers requests, but gets no new models.
    Cordoned,
    /// Gives up what it has: as soon as others hold it, at the latest at this time in seconds since
    /// 1970.
    Draining { until_s: u64 },
}

impl Availability {
    /// Whether the node gives up what it has.
    pub fn is_draining(self) -> bool {
        matches!(self, Availability::Draining { .. })
    }
}

/// One step from a plan to the next.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Move {
    pub model: ModelName,
    pub node: NodeId,
    /// Whether the node is to load it, else to unload it.
    pub load: bool,
    pub reason: String,
}

/// The way from one plan to the next: only a step from the target in force changes it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlanStep {
    /// The plan that it starts from.
    pub parent: u64,
    pub moves: Vec<Move>,
    /// Nodes that get their first target.
    pub welcome: Vec<NodeId>,
}

/// The moves of one plan.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlanMoves {
    /// The plan that they lead to.
    pub plan: u64,
    /// When it was made, in seconds since 1970.
    pub at_s: u64,
    pub moves: Vec<Move>,
}

impl Placement {
    /// What is wanted of a model.
    pub fn policy(&self, model: &ModelName) -> ModelPolicy {
        self.policies.get(model).cloned().unwrap_or_default()
    }

    /// How old the recorded time of a model's use may be, in seconds.
    pub fn use_step_s(&self, model: &ModelName) -> u64 {
        match self.policies.get(model).map(|policy| policy.keep) {
            Some(Keep::Ttl(ttl_s)) => (ttl_s / 4).clamp(1, USE_STEP_S),
            _ => USE_STEP_S,
        }
    }

    /// Whether a node takes replicas.
    pub fn availability(&self, node: NodeId) -> Availability {
        self.availability.get(&node).copied().unwrap_or_default()
    }

    /// Whether a model was requested within [`DEMAND_WINDOW_S`].
    pub fn is_in_demand(&self, model: &ModelName, now_s: u64) -> bool {
        let used_s = self.used_s.get(model);
        used_s.is_some_and(|used_s| now_s.saturating_sub(*used_s) <= DEMAND_WINDOW_S)
    }

    pub fn has_use_after(&self, time_s: u64) -> bool {
        self.used_s.values().any(|used_s| *used_s > time_s)
    }

    /// When a model was asked for last; 0 if never.
    pub fn used_s(&self, model: &ModelName) -> u64 {
        self.used_s.get(model).copied().unwrap_or(0)
    }
}
