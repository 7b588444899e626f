//! Checks a load that no coordinator has planned.

use pomona_common::{ModelName, ModelRecord};
use pomona_node_decide::alone::Memory;

use super::machine_now::MachineNow;
use super::view::EngineView;

/// The memory in which a stored model has to fit, or why it cannot be loaded at all.
pub(super) fn memory(
    view: &EngineView,
    machine: &MachineNow,
    stored: &[ModelRecord],
    model: &ModelName,
) -> Result<Memory, &'static str> {
    if view.kv_budget_bytes == 0 {
        return Err("this node runs no engine");
    }
    if view.kills_of.contains_key(model) {
        return Err("the engine was killed with it");
    }
    let total = machine.usable_memory().ok_or("this machine's memory is unknown")?;
    let is_mac = cfg!(target_os = "macos");
    let backend = view.report.as_ref().map(|report| report.build.backend.as_str());
    let has_gpu = is_mac || view.capacity.has_gpu(backend);
    let weights = |record: &ModelRecord| {
        if has_gpu {
            (record.name.clone(), record.weight_bytes)
        } else {
            (record.name.clone(), record.dequantized_bytes)
        }
    };
    let available = machine.memory_available().filter(|_| !is_mac);
    Ok(Memory {
        total,
        gpu_limit: view.capacity.gpu_limit,
        kv_budget: (!view.capacity.is_automatic).then_some(view.kv_budget_bytes),
        available: available.map(|free| free.saturating_add(view.capacity.evictable())),
        weights: stored.iter().map(weights).collect(),
        loaded: view.loaded.iter().filter(|model| !view.dormant.contains_key(*model)).cloned().collect(),
    })
}
