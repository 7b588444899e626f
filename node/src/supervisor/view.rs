//! The state that the supervisor publishes. Each part writes its own fields.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use pomona_common::machine::capacity::NodeCapacity;
use pomona_common::machine::gate_counters::{FirstToken, Speeds};
use pomona_common::machine::gpu_limits::GpuLimits;
use pomona_common::machine::report::{EngineReport, blocked_text};
use pomona_common::machine::speed::ModelSpeeds;
use pomona_common::model_versions::TestLoad;
use pomona_common::protocol::illness::Illness;
use pomona_common::protocol::model_use::ModelUse;
use pomona_common::protocol::node_facts::NodeFacts;
use pomona_common::protocol::prefill::RunningPrefill;
use pomona_common::protocol::selftest_problem::SelftestProblem;
use pomona_common::protocol::stall_cause::StallCause;
use pomona_common::{CallerId, Class, ModelDigests, ModelName, ModelRecord};

/// The tested version and its outcome, by model.
pub(super) type TestLoads = BTreeMap<ModelName, (ModelRecord, TestLoad)>;

/// What the rest of the node sees of the engine.
#[derive(Debug, Clone, Default)]
pub(crate) struct EngineView {
    /// Process id while it runs.
    pub(crate) pid: Option<u32>,
    /// The process that does the work, where that is a server of another program.
    pub(crate) serves: Option<u32>,
    pub(crate) report: Option<Arc<EngineReport>>,
    /// Since when its batch work has had no time.
    pub(crate) stalled_since: Option<tokio::time::Instant>,
    pub(super) stall_cause: Option<StallCause>,
    /// Percent of the time for agents, while they are paced.
    pub(crate) agent_pace: Option<u32>,
    /// Numbers of the requests that no engine has yet.
    pub(super) parked: BTreeMap<(ModelName, Class), u32>,
    /// See [`NodeFacts::busiest_callers`].
    pub(super) busiest_callers: Vec<(CallerId, u32)>,
    pub(super) surplus_answers: BTreeMap<Class, u32>,
    pub(super) uses: BTreeMap<ModelName, ModelUse>,
    pub(super) failed_loads: BTreeSet<ModelName>,
    /// Models of the target.
    pub(crate) wanted: BTreeSet<ModelName>,
    /// The models that answer, dormant ones too.
    pub(crate) loaded: BTreeSet<ModelName>,
    /// The models whose memory is freed until their next request, with the bytes of their weights.
    pub(crate) dormant: BTreeMap<ModelName, u64>,
    /// The loaded models that finish their answers before another model's turn.
    pub(crate) closed: BTreeSet<ModelName>,
    /// The versions that can answer: two of a model during its update.
    pub(super) loaded_versions: Vec<ModelRecord>,
    /// Outcomes of the test loads of next versions.
    pub(crate) test_loads: TestLoads,
    /// Models being loaded: bytes of weights read, and in all (0 when not known yet).
    pub(crate) loading: BTreeMap<ModelName, (u64, u64)>,
    /// Models that could not be loaded, and why.
    pub(crate) failed: BTreeMap<ModelName, String>,
    /// Configured KV budget, or the default under an automatic one.
    pub(crate) kv_budget_bytes: u64,
    pub(crate) capacity: NodeCapacity,
    pub(crate) gpu_limits: GpuLimits,
    /// Whether the GPU's limit has been asked for.
    pub(super) is_probed: bool,
    /// Times that a signal has ended the engine.
    pub(crate) kills: u64,
    /// Says that the engine keeps crashing, and how.
    pub(super) crashes: Option<String>,
    pub(super) illness: Option<Illness>,
    pub(crate) selftest_problem: Option<SelftestProblem>,
    /// Kills by the system, by the model that is to blame.
    pub(crate) kills_of: BTreeMap<ModelName, u64>,
    /// Cause of the latest kill, by model.
    pub(crate) kill_causes: BTreeMap<ModelName, String>,
    /// Interactive answers that have ended.
    pub(crate) answers: u64,
    /// The latest of them, the newest last.
    pub(crate) first_tokens: VecDeque<FirstToken>,
    /// See [`NodeFacts::best_prefill_ms`].
    pub(crate) best_prefill_ms: BTreeMap<u64, u32>,
    pub(crate) speeds: Speeds,
    pub(crate) model_speeds: ModelSpeeds,
    pub(crate) prefills: Vec<RunningPrefill>,
    /// Generation of the target that is being followed.
    pub(crate) generation: u64,
}

impl EngineView {
    /// The facts for coordinators, and for this node's own endpoint.
    pub(crate) fn facts(&self) -> NodeFacts {
        let mut parked = BTreeMap::new();
        for ((model, _), count) in &self.parked {
            if self.report.as_ref().is_none_or(|report| !report.models.contains_key(model)) {
                *parked.entry(model.clone()).or_default() += count;
            }
        }

        NodeFacts {
            stall_cause: self.stall_cause,
            prefills: self.prefills.clone(),
            uses: self.uses.clone(),
            parked,
            failed_loads: self.failed_loads.clone(),
            gpu_limits: self.gpu_limits.clone(),
            best_prefill_ms: self.best_prefill_ms.clone(),
            busiest_callers: self.busiest_callers.clone(),
            surplus_answers: self.surplus_answers.clone(),
            dormant: self.dormant.keys().cloned().collect(),
            illness: self.illness,
            selftest_problem: self.selftest_problem.clone(),
            ..NodeFacts::default()
        }
    }

    /// The engine's report, in which the parked requests count as waiting.
    pub(crate) fn report_with_parked(&self) -> Option<EngineReport> {
        let mut report = self.report.as_deref()?.clone();
        for ((model, class), count) in &self.parked {
            report.classes.entry(*class).or_default().waiting += count;
            if let Some(loaded) = report.models.get_mut(model) {
                loaded.waiting += count;
            }
        }
        Some(report)
    }

    pub(crate) fn has_loaded(&self, model: &ModelName, digests: &ModelDigests) -> bool {
        let mut loaded = self.loaded_versions.iter();
        loaded.any(|record| record.name == *model && record.digests.loads_like(digests))
    }

    /// Why the target is not reached, if so.
    pub(crate) fn blocked(&self) -> Option<String> {
        let crashes = self.wanted.first().zip(self.crashes.as_ref());
        let (model, why) = crashes.or_else(|| self.failed.first_key_value())?;
        Some(blocked_text(model, why))
    }
}
