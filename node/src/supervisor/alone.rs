//! Checks a load that no coordinator has planned.

use pomona_common::{ModelName, ModelRecord};
use pomona_node_decide::alone::Memory;

use super::machine_now::MachineNow;
use super::view::EngineView;

/// Says why a stored model cannot be added to the target, if so.
pub(super) fn check(
    view: &EngineView,
    machine: &MachineNow,
    stored: &[ModelRecord],
    model: &ModelName,
) -> Result<(), &'static str> {
    if view.kv_budget_bytes == 0 {
        return Err("this node runs no engine");
    }
    if view.kills_of.contains_key(model) {
        return Err("the engine was killed with it");
    }
    let total = pomona_probe::usable_memory().ok_or("this machine's memory is unknown")?;
    let is_mac = cfg!(target_os = "macos");
    let backend = view.report.as_ref().map(|report| report.build.backend.as_str());
    let has_gpu = is_mac || view.capacity.has_gpu(backend);
    let bytes = |name: &ModelName| match stored.iter().find(|record| record.name == *name) {
        Some(record) if has_gpu => record.weight_bytes,
        Some(record) => record.dequantized_bytes,
        None => 0,
    };
    let available = machine.memory_available().filter(|_| !is_mac);
    let memory = Memory {
        total,
        gpu_limit: view.capacity.gpu_limit,
        kv_budget: (!view.capacity.is_automatic).then_some(view.kv_budget_bytes),
        held: view.wanted.iter().map(bytes).fold(0, u64::saturating_add),
        available: available.map(|free| free.saturating_add(view.capacity.evictable())),
    };
    match memory.fits(bytes(model)) {
        true => Ok(()),
        false => Err("it does not fit in this machine's free memory"),
    }
}
