//! Memory of an engine: its KV budget, and the contexts that fit it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::id::ModelName;

const MIB: u64 = 1 << 20;
/// Share of a machine's memory that its engine may take. It stays below the residency gate's 80 %.
const ENGINE_MEMORY_PERCENT: u64 = 78;
const MIN_SCRATCH_BYTES: u64 = 128 * MIB;
const MAX_SCRATCH_BYTES: u64 = 8192 * MIB;

/// Memory for KV caches and for the temporary arrays of steps, in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemoryBudget {
    pub kv: u64,
    pub scratch: u64,
}

impl MemoryBudget {
    /// Splits what `weights` leave of an engine's `limit`: a quarter for scratch, the rest for KV caches.
    pub fn automatic(limit: u64, weights: u64) -> Self {
        let free = limit.saturating_sub(weights);
        let scratch = (free / 4).clamp(MIN_SCRATCH_BYTES, MAX_SCRATCH_BYTES);
        Self {
            kv: free.saturating_sub(scratch),
            scratch,
        }
    }

    /// A configured KV budget, with scratch in the same proportion.
    pub fn fixed(kv: u64) -> Self {
        Self {
            kv,
            scratch: (kv / 3).clamp(MIN_SCRATCH_BYTES, MAX_SCRATCH_BYTES),
        }
    }
}

/// Bytes that an engine may take of a machine's `memory`, within the working set of a GPU that shares it.
pub fn engine_limit(memory: u64, gpu_limit: Option<u64>) -> u64 {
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
