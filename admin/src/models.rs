//! The model catalogue, pulls onto other machines, and the removal of copies.

use std::time::Duration;

use pomona_common::protocol::store::HubToken;
use pomona_common::protocol::weights::CopySource;
use pomona_common::{MachineRole, ModelDigests, ModelName, ModelRecord, NodeId, limits};
use serde::{Deserialize, Serialize};

use crate::{Access, Changed, Endpoint, Route};

/// Removes a model from the catalogue.
pub const REMOVE: Endpoint<(), Changed, 1> = Endpoint::delete("/admin/v1/models/{*name}", Access::Operator);
/// Lets a model with these digests into the catalogue although its name leads to a private model. It waits for a node to
/// report the model.
pub const ACCEPT: Endpoint<ModelDigests, Changed, 1> =
    Endpoint::put("/admin/v1/models/{*name}", Access::Operator).timeout(Duration::from_secs(40));
/// Starts to bring a model to nodes. The cluster finishes without the caller.
pub const PULL: Endpoint<PullRequest, Pull> = Endpoint::post("/admin/v1/pulls", Access::Operator);
/// The progress of a pull on each of its nodes.
pub const PULL_PROGRESS: Endpoint<Pull, Vec<NodeProgress>> =
    Endpoint::post("/admin/v1/pulls/progress", Access::Operator);
/// The progress of a model's update, which a pull on an operator's machine begins.
pub const UPDATE_PROGRESS: Endpoint<(), UpdateProgress, 1> =
    Endpoint::get("/admin/v1/updates/{*name}", Access::Member);
/// The nodes that store a model.
pub const COPIES: Endpoint<(), Copies, 1> = Endpoint::get("/admin/v1/copies/{*name}", Access::Member);
/// Deletes a model from nodes, and with its last copy from the catalogue.
pub const REMOVE_COPIES: Endpoint<RemovalScope, Removal, 1> =
    Endpoint::delete("/admin/v1/copies/{*name}", Access::Operator).timeout(Duration::from_secs(30));
/// Copies a model of the cluster to a node, and changes no policy. Repeating it reports the progress, and resumes the
/// copy at another coordinator.
pub const COPY_TO_NODE: Endpoint<CopyRequest, NodeProgress, 2> =
    Endpoint::put("/admin/v1/nodes/{node}/copies/{*name}", Access::OwnNode);
/// The models that a node stores, and which of them stay out of the catalogue.
pub const STORED: Endpoint<(), Vec<StoredModel>, 1> =
    Endpoint::get("/admin/v1/nodes/{node}/models", Access::OwnNode);
/// The copies that a node does not use, and that other machines keep.
pub const SPARE_COPIES: Endpoint<(), Vec<SpareCopy>, 1> =
    Endpoint::get("/admin/v1/nodes/{node}/spare-copies", Access::OwnNode);
/// Deletes such a copy. A conflict says why it is kept.
pub const PRUNE_COPY: Endpoint<(), SpareCopy, 2> =
    Endpoint::delete("/admin/v1/nodes/{node}/spare-copies/{*name}", Access::OwnNode)
        .timeout(Duration::from_secs(40));

pub(crate) const ROUTES: &[Route] = &[
    REMOVE.route,
    ACCEPT.route,
    PULL.route,
    PULL_PROGRESS.route,
    UPDATE_PROGRESS.route,
    COPIES.route,
    REMOVE_COPIES.route,
    COPY_TO_NODE.route,
    STORED.route,
    SPARE_COPIES.route,
    PRUNE_COPY.route,
];

/// Interval at which a pull's progress is read.
pub const PULL_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Time for a node's new store to reach the leader, which would otherwise add the model again.
pub const LEADER_LAG: Duration = Duration::from_millis(500);
/// Polls without any active node after which a pull has ended: 20 s, longer than a new leader takes to plan.
const MAX_IDLE_POLLS: u32 = 40;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PullRequest {
    pub model: ModelName,
    /// A name or URL at the hub, downloaded unless a connected node stores the model.
    #[serde(default)]
    pub source: Option<String>,
    /// Never passed to a rented machine.
    #[serde(default)]
    pub token: Option<HubToken>,
    /// Names or ids.
    #[serde(default)]
    pub nodes: Vec<String>,
    #[serde(default)]
    pub pools: Vec<MachineRole>,
    /// Only checks the nodes.
    #[serde(default)]
    pub dry_run: bool,
    /// Accepts that the model takes a name which leads to a private model.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ends_privacy: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pull {
    pub model: ModelName,
    pub nodes: Vec<NodeId>,
    /// The node that downloads from the hub; `None` if the cluster has the model.
    pub downloader: Option<NodeId>,
    /// Nodes of the pools that are left out.
    #[serde(default)]
    pub skipped: Vec<NodeProblem>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeProblem {
    pub node: String,
    pub reason: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeProgress {
    pub node: String,
    #[serde(flatten)]
    pub stage: Stage,
}

/// Counts are bytes; `total` is 0 while it is unknown.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "stage", rename_all = "snake_case")]
pub enum Stage {
    Downloading {
        file: String,
        done: u64,
        total: u64,
    },
    Copying {
        done: u64,
        total: u64,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        source: Option<CopySource>,
        /// Why the copy stands still, until it goes on by itself.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        waiting: Option<String>,
    },
    Loading {
        done: u64,
        total: u64,
    },
    /// The model answers there.
    Ready,
    /// The weights are there, and not loaded.
    Stored {
        reason: String,
    },
    /// The weights are not there, and not on their way.
    Blocked {
        reason: String,
    },
    /// The download ended with an error.
    Failed {
        reason: String,
    },
}

impl Stage {
    /// A copy whose bytes have not begun to arrive.
    pub fn copy_of(total: u64) -> Self {
        Self::Copying { done: 0, total, source: None, waiting: None }
    }

    pub fn waiting(reason: impl Into<String>) -> Self {
        Self::Copying { done: 0, total: 0, source: None, waiting: Some(reason.into()) }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpdateProgress {
    /// The catalogue's version.
    pub current: ModelRecord,
    pub proposed: Option<ModelRecord>,
    /// The nodes that hold the model, and how far each is with the proposed version.
    pub nodes: Vec<NodeProgress>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredModel {
    pub model: ModelName,
    /// The name of the team that `model` would take. Set if `model` stays on its node for lack of an operator's grant or agreement.
    pub taken_name: Option<String>,
}

/// Decides from successive polls when a pull has ended.
#[derive(Debug, Default)]
pub struct PullWatch {
    idle_polls: u32,
    /// Polls since bytes last moved on any node.
    still_polls: u32,
}

impl PullWatch {
    pub fn has_ended(&mut self, nodes: &[NodeProgress]) -> bool {
        let stages = || nodes.iter().map(|node| &node.stage);
        let is_active = |stage: &Stage| {
            matches!(stage, Stage::Downloading { .. } | Stage::Copying { .. } | Stage::Loading { .. })
        };
        let is_moving =
            |stage: &Stage| is_active(stage) && !matches!(stage, Stage::Copying { waiting: Some(_), .. });

        self.idle_polls = if stages().any(is_active) { 0 } else { self.idle_polls + 1 };
        self.still_polls = if stages().any(is_moving) { 0 } else { self.still_polls + 1 };

        self.idle_polls > MAX_IDLE_POLLS
            || PULL_POLL_INTERVAL * self.still_polls > limits::COPY_TIMEOUT
            || stages().all(|stage| matches!(stage, Stage::Ready | Stage::Failed { .. }))
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Copies {
    pub in_catalogue: bool,
    /// Connected nodes that store it.
    pub nodes: Vec<String>,
    /// Those of them whose owners decline other people's requests, so that the team cannot get their copies.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub declining: Vec<String>,
    /// The `nodes` that cannot read their copies.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unreadable: Vec<String>,
    /// Nodes whose stores are unknown.
    pub disconnected: Vec<String>,
    /// Whether pins or a number of replicas copy it to nodes that lack it.
    pub is_replicated: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RemovalScope {
    All,
    /// Names or ids.
    Nodes(Vec<String>),
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Removal {
    /// Nodes on which the model, or a partial download of it, was deleted.
    pub removed: Vec<String>,
    /// Nodes that failed after the checks had passed.
    pub failed: Vec<NodeProblem>,
    pub remaining: Copies,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct CopyRequest {
    /// Only checks the copy. Its stage is `copying` if the node would also load it.
    pub dry_run: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpareCopy {
    pub model: ModelName,
    /// Bytes of its weights.
    pub bytes: u64,
    /// Other nodes that store the same model and stay.
    pub kept_on: Vec<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn polls_until_the_end(stages: &[Stage]) -> Option<u32> {
        let on_node = |stage: &Stage| NodeProgress { node: "mini".into(), stage: stage.clone() };
        let (nodes, mut watch) = (stages.iter().map(on_node).collect::<Vec<_>>(), PullWatch::default());
        (0..200_000).find(|_| watch.has_ended(&nodes))
    }

    #[test]
    fn a_pull_waits_for_active_nodes_and_briefly_for_blocked_ones() {
        let (blocked, failed) =
            (Stage::Blocked { reason: "disk".into() }, Stage::Failed { reason: "hub".into() });
        assert_eq!(polls_until_the_end(&[Stage::Ready, failed]), Some(0));
        assert_eq!(polls_until_the_end(&[Stage::Ready, blocked.clone()]), Some(MAX_IDLE_POLLS));
        assert_eq!(polls_until_the_end(&[Stage::copy_of(2), blocked]), None);
    }

    #[test]
    fn a_pull_waits_a_day_for_an_interrupted_copy() {
        assert_eq!(polls_until_the_end(&[Stage::Ready, Stage::waiting("away")]), Some(2 * 24 * 3600));
    }
}
