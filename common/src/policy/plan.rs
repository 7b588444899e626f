//! The target: which model on which node. Made by the planner, kept in Raft, followed by nodes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::id::{ModelName, NodeId};

/// A complete target that leaves no choice to the nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    pub id: u64,
    /// The plan it follows: only a child of the current target may become the target.
    pub parent: Option<u64>,
    pub nodes: BTreeMap<NodeId, NodeTarget>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeTarget {
    /// Grows with every change of this node's target.
    pub generation: u64,
    /// Models to have loaded, each with the reason for its place.
    pub models: BTreeMap<ModelName, String>,
}
