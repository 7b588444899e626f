//! Knobs on trial. Nodes hold them in memory under a short lease, so no crash can leave them in force.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::Pools;
use crate::catalogue::ModelRecord;
use crate::id::NodeId;
use crate::machine::report::NodeReport;
use crate::machine::speed::ModelSpeed;
use crate::policy::knobs::KnobSet;
use crate::policy::slo::SloSet;

/// Time after the last renewal at which a node returns to its knobs.
pub const TRIAL_LEASE: Duration = Duration::from_secs(5);
/// Version of knobs on trial. No cluster counts that far, and JSON keeps it exact.
pub const TRIAL_VERSION: u64 = u32::MAX as u64;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trial {
    /// Random number of the acceptance run; a node takes part in one at a time.
    pub run: u64,
    pub stage: TrialStage,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TrialStage {
    /// Keeps other runs out, and changes nothing.
    Baseline,
    Candidate(KnobSet),
    Over,
}

/// The cluster as an acceptance run sees it with each renewal.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TrialView {
    /// Those in force outside the trial.
    pub knobs: KnobSet,
    pub slos: SloSet,
    pub model: ModelRecord,
    /// The kinds of machine that take part.
    pub pools: Pools,
    /// Those of them that have the model loaded.
    pub nodes: BTreeMap<NodeId, TrialNode>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TrialNode {
    pub name: String,
    pub version: String,
    pub is_shedding: bool,
    pub report: Arc<NodeReport>,
    /// Speed of the trial's model.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub speed: Option<ModelSpeed>,
}
