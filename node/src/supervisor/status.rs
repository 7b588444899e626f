//! What the engine reports of itself: its work, its memory and its speed.

use std::sync::Arc;
use std::time::Duration;

use pomona_common::machine::capacity::{EngineCapacity, NodeCapacity};
use pomona_common::machine::report::EngineReport;
use pomona_common::machine::speed::{ModelSpeed, ModelSpeeds};
use pomona_common::{Class, ModelName};
use tokio::time::Instant;

use super::view::EngineView;

/// However slow a machine is, an interactive step may have about this many prompt tokens, and nothing interrupts it.
const WHOLE_STEP_TOKENS: u32 = 300;

pub(super) struct EngineStatus {
    report: Option<Arc<EngineReport>>,
    /// Since when batch work has had no time.
    stalled_since: Option<Instant>,
    steps_percent: Option<u32>,
    model_speeds: ModelSpeeds,
    capacity: NodeCapacity,
    /// The KV budget unless it is automatic.
    configured_kv_bytes: u64,
    /// Whether the GPU's limit has been asked for.
    is_probed: bool,
}

impl EngineStatus {
    pub(super) fn new(is_automatic: bool, configured_kv_bytes: u64) -> Self {
        Self {
            report: None,
            stalled_since: None,
            steps_percent: None,
            model_speeds: ModelSpeeds::new(),
            capacity: NodeCapacity { is_automatic, ..NodeCapacity::default() },
            configured_kv_bytes,
            is_probed: false,
        }
    }

    pub(super) fn report(&self) -> Option<&EngineReport> {
        self.report.as_deref()
    }

    pub(super) fn capacity(&self) -> &NodeCapacity {
        &self.capacity
    }

    pub(super) fn speed(&self, model: &ModelName) -> Option<ModelSpeed> {
        self.model_speeds.get(model).copied()
    }

    /// The time that a step may take on a slow machine. Zero until it is measured.
    pub(super) fn longest_step(&self) -> Duration {
        let steps = self.model_speeds.values().filter_map(|speed| speed.prefill_time(0..WHOLE_STEP_TOKENS));
        steps.max().unwrap_or_default()
    }

    pub(super) fn configured_kv_bytes(&self) -> u64 {
        self.configured_kv_bytes
    }

    pub(super) fn is_running_batch(&self) -> bool {
        let batch = self.report().and_then(|report| report.classes.get(&Class::Batch));
        batch.is_some_and(|batch| batch.running > 0)
    }

    /// Records the probe's answer, unless a running engine has reported its own limit.
    pub(super) fn on_probed(&mut self, gpu_limit: Option<u64>) {
        self.capacity.gpu_limit = self.capacity.gpu_limit.or(gpu_limit);
        self.is_probed = true;
    }

    pub(super) fn on_report(
        &mut self,
        report: EngineReport,
        speeds: ModelSpeeds,
        steps_percent: Option<u32>,
    ) {
        let since = self.stalled_since.unwrap_or_else(Instant::now);
        self.stalled_since = (report.standing() > 0).then_some(since);
        self.report = Some(Arc::new(report));
        self.model_speeds = speeds;
        self.steps_percent = steps_percent;
    }

    pub(super) fn on_capacity(&mut self, engine: EngineCapacity) {
        self.capacity.gpu_limit = engine.gpu_limit.or(self.capacity.gpu_limit);
        self.capacity.engine = Some(engine);
    }

    pub(super) fn on_engine_exit(&mut self) {
        self.report = None;
        self.stalled_since = None;
        self.steps_percent = None;
        self.model_speeds.clear();
        self.capacity.engine = None;
    }

    pub(super) fn describe(&self, view: &mut EngineView) {
        view.report.clone_from(&self.report);
        view.stalled_since = self.stalled_since;
        view.speeds.steps_percent = self.steps_percent;
        view.model_speeds.clone_from(&self.model_speeds);
        view.capacity.clone_from(&self.capacity);
        view.is_probed = self.is_probed;
    }
}
