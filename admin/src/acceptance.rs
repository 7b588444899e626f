//! Acceptance runs: trials of knobs, and stored steps.

use pomona_common::NodeId;
use pomona_common::protocol::trial::{Trial, TrialView};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{Access, Empty, Endpoint, Route};

/// The first step describes every machine.
const MAX_STEP_BYTES: usize = 512 << 10;

/// The steps of all acceptance runs, untyped because their ids are hashes of their JSON.
pub const LIST_STEPS: Endpoint<(), Vec<Value>> = Endpoint::get("/admin/v1/acceptance/steps", Access::Member);
/// Stores a step of an acceptance run.
pub const ADD_STEP: Endpoint<Value, Empty> =
    Endpoint::post("/admin/v1/acceptance/steps", Access::Operator).max_body_bytes(MAX_STEP_BYTES);
/// Starts, renews or ends a trial; an ended one has no view. Without `laptops` the coordinator chooses the pools.
pub const RENEW_TRIAL: Endpoint<TrialRequest, Option<TrialView>, 2> =
    Endpoint::put("/admin/v1/acceptance/trial/{*model}?laptops", Access::Operator);

pub(crate) const ROUTES: &[Route] = &[LIST_STEPS.route, ADD_STEP.route, RENEW_TRIAL.route];

/// A trial, and the machines that take part.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrialRequest {
    #[serde(flatten)]
    pub trial: Trial,
    /// Empty leaves the choice to the coordinator.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<NodeId>,
    /// Whether the run has its plan. From then on, the knobs of other machines do not concern it.
    #[serde(default)]
    pub has_begun: bool,
}
