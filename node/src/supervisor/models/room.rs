//! Estimates whether a further version of a model fits in memory.

use pomona_common::ModelRecord;
use pomona_common::machine::capacity::{GpuLimit, MemoryBudget};
use pomona_node_decide::version_change::AGENT_CONTEXT;

use super::loads::Loads;
use crate::supervisor::machine_now::MachineNow;
use crate::supervisor::status::EngineStatus;

/// The memory of the engine and of the machine.
pub(super) struct Room<'a> {
    pub(super) status: &'a EngineStatus,
    pub(super) machine: &'a MachineNow,
}

impl Room<'_> {
    /// Whether a version fits beside the loaded models, and leaves an agent its context.
    pub(super) fn fits_beside(&self, record: &ModelRecord, loads: &Loads) -> bool {
        let Some(report) = self.status.report() else {
            return false;
        };
        let Some(memory) = self.machine.usable_memory() else {
            return false;
        };
        let capacity = self.status.capacity();
        let backend = report.build.backend.as_str();
        let needed = weight_bytes(record, backend);
        let gpu = capacity.gpu_limit.map(|bytes| match backend {
            "cuda" => GpuLimit::Dedicated(bytes),
            _ => GpuLimit::Unified(bytes),
        });
        let mut weights = needed;
        for model in loads.loaded() {
            // The report lacks a model that drains, or that has only just loaded.
            let bytes = match report.models.get(model) {
                Some(reported) => reported.weight_bytes,
                None => loads.serving(model).map_or(0, |serving| weight_bytes(serving, backend)),
            };
            weights = weights.saturating_add(bytes);
        }
        let kv = if capacity.is_automatic {
            let context = record.context.min(AGENT_CONTEXT);
            record.kv_bytes_per_token.saturating_mul(context.into())
        } else {
            self.status.configured_kv_bytes()
        };
        let available = self.machine.memory_available().unwrap_or(u64::MAX);
        MemoryBudget::for_machine(memory, gpu, weights).kv >= kv.max(1)
            && needed <= available.saturating_add(capacity.evictable())
            && !self.machine.is_short_of_memory()
    }
}

fn weight_bytes(version: &ModelRecord, backend: &str) -> u64 {
    match backend {
        "cpu" => version.dequantized_bytes,
        _ => version.weight_bytes,
    }
}
