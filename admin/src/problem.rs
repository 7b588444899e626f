//! An item of the list of what needs attention.

use pomona_common::NodeId;
use serde::{Deserialize, Serialize};

/// A problem. Commands in its texts are in backticks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Item {
    pub severity: Severity,
    #[serde(default)]
    pub topic: Topic,
    /// `None` unless it concerns one node.
    pub node: Option<NodeId>,
    pub problem: String,
    pub remedy: String,
}

/// The kind of a problem. A command that has its own form for a topic leaves out those items, and shows all others.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Topic {
    Coordinators,
    Models,
    Callers,
    Clocks,
    NodeState,
    Gpu,
    Gate,
    Ticket,
    Lease,
    Disk,
    ModelsFolder,
    Selftest,
    Network,
    Certificate,
    PlainHttp,
    TeamEndpoint,
    Versions,
    OldVersions,
    JobStorage,
    Expiry,
    UnsavedKeys,
    PrivateNames,
    #[default]
    #[serde(other)]
    Other,
}

/// Ordered with the worst first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Something does not work.
    Bad,
    Warn,
}

impl Item {
    pub(crate) fn new(severity: Severity, problem: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { severity, topic: Topic::Other, node: None, problem: problem.into(), remedy: remedy.into() }
    }

    pub(crate) fn on(mut self, node: NodeId) -> Self {
        self.node = Some(node);
        self
    }
}
