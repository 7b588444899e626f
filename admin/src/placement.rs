//! The placement plan, the policies of models, and draining nodes.

mod policy;

use std::fmt;

use pomona_common::{MachineRole, ModelName, NodeId};
use serde::{Deserialize, Serialize};

use crate::withdrawal::Withdrawal;
use crate::{Access, Changed, Endpoint, Route};
pub use policy::{KeepSetting, Policy, PolicyChange, ReplicasSetting};

/// The planned nodes of every model.
pub const PLAN: Endpoint<(), Plan> = Endpoint::get("/admin/v1/plan", Access::Member);
/// What the latest plans changed, and what the next one would.
pub const MOVES: Endpoint<(), Moves> = Endpoint::get("/admin/v1/plan/moves", Access::Member);
/// Why each node holds a model or not.
pub const EXPLAIN: Endpoint<(), Explanation, 1> =
    Endpoint::get("/admin/v1/plan/explain/{*name}", Access::Member);
/// Changes a model's policy.
pub const CHANGE_POLICY: Endpoint<PolicyChange, PolicySet, 1> =
    Endpoint::patch("/admin/v1/models/{*name}", Access::Operator);
/// Keeps a model off clouds and rented machines, or ends that.
pub const SET_PRIVATE: Endpoint<Privacy, Withdrawal<PrivacySet>, 1> =
    Endpoint::put("/admin/v1/private/{*model}", Access::Operator);
/// Cordons, drains or opens a node.
pub const SET_AVAILABILITY: Endpoint<AvailabilityChange, Changed, 1> =
    Endpoint::put("/admin/v1/nodes/{node}/availability", Access::OwnNode);
/// What a node still holds, and what would be lost with it.
pub const HOLDINGS: Endpoint<(), NodeHoldings, 1> =
    Endpoint::get("/admin/v1/nodes/{node}/last-copies", Access::OwnNode);
/// Forgets that a node's engine was killed with a model.
pub const FORGIVE_KILLS: Endpoint<(), Changed, 2> =
    Endpoint::delete("/admin/v1/nodes/{node}/kills/{*model}", Access::Operator);
/// Unloads a model from a node when its answers there have ended, until a request needs it.
pub const STOP_ON_NODE: Endpoint<(), Changed, 2> =
    Endpoint::put("/admin/v1/nodes/{node}/stops/{*name}", Access::OwnNode);
/// The same on every node.
pub const STOP_EVERYWHERE: Endpoint<(), Changed, 1> =
    Endpoint::put("/admin/v1/stops/{*name}", Access::Operator);

pub(crate) const ROUTES: &[Route] = &[
    PLAN.route,
    MOVES.route,
    EXPLAIN.route,
    CHANGE_POLICY.route,
    SET_PRIVATE.route,
    SET_AVAILABILITY.route,
    HOLDINGS.route,
    FORGIVE_KILLS.route,
    STOP_ON_NODE.route,
    STOP_EVERYWHERE.route,
];

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    /// Id of the current plan.
    pub plan: u64,
    /// When it was made, in seconds since 1970.
    pub made_s: Option<u64>,
    pub models: Vec<PlannedModel>,
    #[serde(default)]
    pub last_copies: Vec<LastCopy>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlannedModel {
    pub name: ModelName,
    pub policy: Policy,
    /// Time of its last request, in seconds since 1970; 0 if there was none.
    pub used_s: u64,
    pub holders: Vec<Holder>,
    /// Why no node holds it, if so.
    pub unplaced: Option<String>,
    /// For each pin that the plan does not meet: its node, and why.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unmet_pins: Vec<NodeVerdict>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicySet {
    /// False if the model had that policy already.
    pub changed: bool,
    /// Names of the laptops that hold the model, and that its pools now leave out.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unloading_laptops: Vec<String>,
}

/// A node that is planned to hold a model.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holder {
    pub node: NodeId,
    pub name: String,
    /// `None` while the node is not connected.
    pub loaded: Option<bool>,
    /// Whether the weights have yet to arrive.
    #[serde(default)]
    pub copying: bool,
    pub reason: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Moves {
    /// Oldest first.
    pub history: Vec<PastPlan>,
    pub next: Vec<Move>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PastPlan {
    pub plan: u64,
    /// In seconds since 1970.
    pub at_s: u64,
    pub moves: Vec<Move>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Move {
    pub model: ModelName,
    pub node: NodeId,
    /// The node's name.
    pub name: String,
    #[serde(rename = "do")]
    pub action: MoveAction,
    pub reason: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MoveAction {
    Load,
    Unload,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Explanation {
    pub model: ModelName,
    pub policy: Policy,
    /// Time of its last request, in seconds since 1970; 0 if there was none.
    pub used_s: u64,
    pub nodes: Vec<NodeVerdict>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeVerdict {
    pub node: NodeId,
    pub name: String,
    pub role: Option<MachineRole>,
    pub verdict: VerdictKind,
    /// The node's score for this model; higher is better.
    pub points: Option<i64>,
    pub why: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum VerdictKind {
    Holds,
    Could,
    Cannot,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Privacy {
    pub private: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrivacySet {
    pub changed: bool,
    /// The fine-tunes that became private with their base.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub fine_tunes: Vec<ModelName>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "lowercase")]
pub enum AvailabilityChange {
    Open,
    Cordoned,
    Draining {
        /// Seconds until the remaining replicas are unloaded.
        within_s: u64,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeHoldings {
    pub node: NodeId,
    pub name: String,
    pub connected: bool,
    /// Models that are planned or loaded there.
    pub models: Vec<ModelName>,
    /// Models that would be lost if it left now.
    pub last_copies: Vec<LastCopy>,
}

/// A model that no remaining node stores.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastCopy {
    pub model: ModelName,
    /// Bytes of its weights.
    pub bytes: u64,
    /// Names of the departing nodes that store it.
    pub nodes: Vec<String>,
    /// Name of the node that is copying it.
    pub copying_to: Option<String>,
    /// Why it cannot be copied, if so.
    pub blocked: Option<String>,
    /// Whether a node could keep it for the team if its owner did not decline other people's requests.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub awaits_owner: bool,
    /// Bytes that have arrived at the node that is copying it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copied_bytes: Option<u64>,
}

impl fmt::Display for LastCopy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let gib = self.bytes as f64 / (1u64 << 30) as f64;
        let nodes = self.nodes.join(", ");
        write!(f, "the last copy of `{}` ({gib:.1} GiB) is on {nodes}", self.model)?;
        match (&self.blocked, &self.copying_to) {
            (Some(why), _) => write!(f, ", and is not being copied: {why}"),
            (None, Some(node)) => write!(f, ", and is being copied to {node}"),
            (None, None) => Ok(()),
        }
    }
}
