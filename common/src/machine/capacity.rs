//! Memory of an engine: the weights that fit a machine, the KV budget beside them, and the contexts that fit it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::id::ModelName;

const MIB: u64 = 1 << 20;
/// Share of a machine's memory that its engine may take. It stays below the residency gate's 80 %.
const ENGINE_MEMORY_PERCENT: u64 = 78;
const MIN_SCRATCH_BYTES: u64 = 128 * MIB;
const MAX_SCRATCH_BYTES: u64 = 8192 * MIB;
/// KV cache that placement keeps free under an automatic budget: 32,768 tokens at 64 KiB a token. It is a constant so
/// that the needs of a node's models add up.
const KV_FLOOR_BYTES: u64 = 2048 * MIB;
/// Memory that no model may take: it is for the system, the node and the owner's programs.
pub const RESERVE_BYTES: u64 = 2048 * MIB;
/// Available memory that a load must leave. Those programs use the rest of the reserve already.
pub const RESERVE_NOW_BYTES: u64 = RESERVE_BYTES / 4;

/// A machine's memory for models, in bytes. It is the one rule of what fits: the planner places by it, a node without
/// coordinators loads by it, and commands advise by it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ModelMemory {
    /// Physical memory.
    pub total: u64,
    /// What the GPU can work with; `None` on a CPU.
    pub gpu_limit: Option<u64>,
    /// The configured KV budget; `None` for an automatic one.
    pub kv_budget: Option<u64>,
}

impl ModelMemory {
    /// Whether weights of this size fit, with the KV cache beside them.
    pub fn fits(self, weights: u64) -> bool {
        self.need(weights) <= self.limit()
    }

    /// The weights, and the KV cache that stays free beside them.
    pub fn need(self, weights: u64) -> u64 {
        weights.saturating_add(self.kv_budget.unwrap_or_else(|| kv_floor(self.total)))
    }

    /// Most bytes of weights and KV cache together. The reserve lies outside the GPU's limit.
    pub fn limit(self) -> u64 {
        self.total.saturating_sub(RESERVE_BYTES).min(self.gpu_limit.unwrap_or(u64::MAX))
    }

    /// The GPU's limit, if the machine could hold more without it.
    pub fn binding_gpu_limit(self) -> Option<u64> {
        self.gpu_limit.filter(|limit| *limit < self.total.saturating_sub(RESERVE_BYTES))
    }
}

/// Memory for KV caches and for the temporary arrays of steps, in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemoryBudget {
    pub kv: u64,
    pub scratch: u64,
}

/// Bytes that a GPU can work with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GpuLimit {
    /// Metal's recommended working set, a part of the machine's memory.
    Unified(u64),
    /// The memory of a CUDA device.
    Dedicated(u64),
}

impl MemoryBudget {
    /// The automatic budget beside `weights` on a machine with this `memory`, for the engine and the planner alike.
    pub fn for_machine(memory: u64, gpu: Option<GpuLimit>, weights: u64) -> Self {
        let (limit, physical) = match gpu {
            Some(GpuLimit::Unified(bytes)) => (engine_limit(memory, Some(bytes)), bytes),
            Some(GpuLimit::Dedicated(bytes)) => (engine_limit(bytes, None), bytes),
            None => (engine_limit(memory, None), memory),
        };
        Self::automatic(limit, weights).at_least(kv_floor(physical), physical.saturating_sub(weights))
    }

    /// Splits what `weights` leave of an engine's `limit`: a quarter for scratch, the rest for KV caches.
    fn automatic(limit: u64, weights: u64) -> Self {
        let free = limit.saturating_sub(weights);
        let scratch = (free / 4).clamp(MIN_SCRATCH_BYTES, MAX_SCRATCH_BYTES);
        Self { kv: free.saturating_sub(scratch), scratch }
    }

    /// A configured KV budget, with scratch in the same proportion.
    pub fn fixed(kv: u64) -> Self {
        Self { kv, scratch: (kv / 3).clamp(MIN_SCRATCH_BYTES, MAX_SCRATCH_BYTES) }
    }

    /// So many percent of this budget, but at least `floor` bytes of KV cache as far as it has them.
    #[must_use]
    pub fn share(self, percent: u32, floor: u64) -> Self {
        let share = |bytes: u64, floor: u64| match percent {
            100.. => bytes,
            _ => (bytes / 100 * u64::from(percent)).max(floor.min(bytes)),
        };
        Self { kv: share(self.kv, floor), scratch: share(self.scratch, MIN_SCRATCH_BYTES) }
    }

    /// Raises an automatic budget to the [floor](kv_floor) as far as `room` bytes allow. A model that takes most of a
    /// machine then still runs, with a short context.
    fn at_least(self, floor: u64, room: u64) -> Self {
        let kv = floor.min(room.saturating_sub(MIN_SCRATCH_BYTES));
        if kv <= self.kv {
            return self;
        }
        Self { kv, scratch: Self::fixed(kv).scratch.min(room - kv) }
    }
}

/// Bytes of KV cache that placement keeps free under an automatic budget, on a machine with this `memory`.
pub fn kv_floor(memory: u64) -> u64 {
    KV_FLOOR_BYTES.min(memory / 4)
}

/// Bytes that an engine may take of a machine's `memory`, within the working set of a GPU that shares it.
fn engine_limit(memory: u64, gpu_limit: Option<u64>) -> u64 {
    (memory / 100 * ENGINE_MEMORY_PERCENT).min(gpu_limit.unwrap_or(u64::MAX))
}

/// An engine's memory, in bytes, and the usable context of its models.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EngineCapacity {
    pub budget: MemoryBudget,
    /// Metal's recommended working set, or the memory of a CUDA device.
    pub gpu_limit: Option<u64>,
    /// KV of cached prefixes, which is evicted when a model or a request needs the memory.
    pub cached: u64,
    /// MLX's peak memory since the last model was loaded.
    pub peak: u64,
    /// Tokens of prompt and answer that one sequence can hold.
    pub contexts: BTreeMap<ModelName, u32>,
}

/// Memory of a node's engine, as the node reports it to coordinators.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeCapacity {
    /// Whether the KV budget follows from the machine, because the configuration sets none.
    pub is_automatic: bool,
    /// As [`EngineCapacity::gpu_limit`], and also known while no engine runs.
    pub gpu_limit: Option<u64>,
    /// `None` unless an engine with a KV cache runs.
    pub engine: Option<EngineCapacity>,
}

impl NodeCapacity {
    /// Whether weights are held as they are stored, and not in f32. `backend` is that of the engine, if one runs.
    pub fn has_gpu(&self, backend: Option<&str>) -> bool {
        match backend {
            Some(backend) => matches!(backend, "metal" | "cuda"),
            // An engine starts only once a model is placed, so placement cannot wait for its report.
            None => self.gpu_limit.is_some(),
        }
    }

    /// Usable context of a loaded model, in tokens.
    pub fn context(&self, model: &ModelName) -> Option<u32> {
        self.engine.as_ref()?.contexts.get(model).copied()
    }

    /// Bytes of cached prefixes, which the engine evicts when memory is needed.
    pub fn evictable(&self) -> u64 {
        self.engine.as_ref().map_or(0, |engine| engine.cached)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    #[test]
    fn a_gpu_counts_before_its_engine_runs() {
        let probed = NodeCapacity { gpu_limit: Some(139 * GIB), ..NodeCapacity::default() };
        assert!(probed.has_gpu(None) && !probed.has_gpu(Some("cpu")));
        let unprobed = NodeCapacity::default();
        assert!(!unprobed.has_gpu(None) && unprobed.has_gpu(Some("cuda")));
    }

    #[test]
    fn large_model_keeps_the_minimum_kv_budget() {
        let (memory, limit) = (64 * GIB, engine_limit(64 * GIB, None));
        let budget = |weights| MemoryBudget::for_machine(memory, None, weights);
        assert_eq!(budget(20 * GIB), MemoryBudget::automatic(limit, 20 * GIB));
        assert_eq!(budget(60 * GIB), MemoryBudget::fixed(2 * GIB));
        assert_eq!(budget(63 * GIB).kv + budget(63 * GIB).scratch, GIB);
    }

    #[test]
    fn a_share_of_a_budget_keeps_its_floor_and_never_exceeds_the_whole() {
        let whole = |weights| MemoryBudget::for_machine(32 * GIB, Some(GpuLimit::Unified(21 * GIB)), weights);
        let share = |weights, percent| whole(weights).share(percent, kv_floor(32 * GIB));

        for percent in [75, 50, 40] {
            let ratio = share(5 * GIB, percent).kv as f64 / whole(5 * GIB).kv as f64;
            assert_eq!((ratio * 100.0).round() as u32, percent);
        }
        assert_eq!(share(17 * GIB, 40).kv, 2 * GIB);
        assert_eq!(share(20 * GIB, 40), whole(20 * GIB));
        assert_eq!(share(5 * GIB, 100), whole(5 * GIB));
    }
}
