//! The engine's memory budget, whether a model fits it, and MLX's limits for buffers and wired weights.

use pomona_common::machine::capacity::{GpuLimit, MemoryBudget};
use pomona_sched::{RowCost, budget_for_context, usable_context};

use crate::runtime::backend::Backend;

/// Set to `false`, weights are never wired.
const WIRING_VARIABLE: &str = "POMONA_WIRE_WEIGHTS";
/// Most bytes of freed buffers that MLX keeps on a CPU, and on a GPU. Its own limit is nearly all memory.
const MAX_BUFFER_CACHE_BYTES: [u64; 2] = [512 << 20, 2 << 30];

/// Source of the KV budget.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BudgetRule {
    /// What the weights leave of the engine's share of this many bytes of RAM.
    Automatic { memory: u64 },
    /// Bytes that a user has set.
    Fixed(u64),
}

impl BudgetRule {
    /// The budget beside `weights` bytes of models.
    pub(crate) fn budget(self, gpu: Option<GpuMemory>, weights: u64) -> MemoryBudget {
        match self {
            Self::Fixed(kv) => MemoryBudget::fixed(kv),
            Self::Automatic { memory } => {
                MemoryBudget::for_machine(memory, gpu.map(GpuMemory::limit), weights)
            }
        }
    }

    /// Checks that a model with `weights` bytes has room for a sequence beside the `loaded` ones.
    pub(crate) fn check(
        self,
        gpu: Option<GpuMemory>,
        cost: RowCost,
        weights: u64,
        loaded: u64,
    ) -> Result<(), String> {
        let has_row = usable_context(cost, self.budget(gpu, weights + loaded).kv) > 0;
        let gib = |bytes: u64| bytes as f64 / f64::from(1 << 30);
        let taken =
            format!("its weights take {:.1} GiB and other models {:.1} GiB", gib(weights), gib(loaded));
        let raise = if gpu.is_some_and(|gpu| gpu.is_metal) {
            ", or raise the GPU's limit with `sysctl iogpu.wired_limit_mb`"
        } else {
            ""
        };
        match (self, gpu) {
            (Self::Automatic { memory }, _) if !has_row => Err(format!(
                "{taken}, which leaves no KV cache within {:.1} GiB: pull it with fewer bits{raise}",
                gib(gpu.map_or(memory, |gpu| gpu.bytes))
            )),
            (Self::Fixed(_), _) if !has_row => {
                let [least, usual] =
                    [1, 8192].map(|tokens| budget_for_context(cost, tokens).div_ceil(1 << 20));
                Err(format!(
                    "engine.kv_budget_mib is too small for one sequence of this model: it needs {least} at \
                     least, and {usual} for 8,192 tokens"
                ))
            }
            (Self::Fixed(kv), Some(gpu)) if weights + loaded + kv > gpu.bytes => Err(format!(
                "{taken}; with {:.1} GiB of KV cache that exceeds the GPU's {:.1} GiB: pull it with fewer \
                 bits, lower engine.kv_budget_mib{raise}",
                gib(kv),
                gib(gpu.bytes)
            )),
            _ => Ok(()),
        }
    }
}

/// The memory of this machine's GPU, and what is done with it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct GpuMemory {
    pub(crate) bytes: u64,
    pub(crate) is_metal: bool,
}

impl GpuMemory {
    /// `None` on a CPU, or where MLX does not say.
    pub(crate) fn of(backend: &Backend) -> Option<Self> {
        let bytes = backend.gpu_limit()?;
        let is_metal = backend.name == "metal";
        Some(Self { bytes, is_metal })
    }

    fn limit(self) -> GpuLimit {
        if self.is_metal { GpuLimit::Unified(self.bytes) } else { GpuLimit::Dedicated(self.bytes) }
    }

    /// Bytes to wire when weights of this size are loaded. No more than these: with room for more, concurrent work
    /// brought a Mac down (mlx#3186).
    fn wired(self, weights: u64) -> u64 {
        weights.min(self.bytes)
    }

    /// Wires the weights that are loaded now. macOS 15 slows others down even far below the GPU's limit (ollama#17367).
    /// Near that limit, macOS pages unwired weights out between steps, which is 10 to 40 times slower (mlx-lm#652).
    pub(crate) fn wire(self, weights: u64) {
        let is_wanted = std::env::var(WIRING_VARIABLE).map_or(true, |value| value != "false");
        if !self.is_metal || !is_wanted {
            return;
        }
        let bytes = self.wired(weights);
        match mlx_rs::memory::set_wired_limit(bytes as usize) {
            Ok(_) if bytes == 0 => {}
            Ok(_) => tracing::info!(bytes, gpu = self.bytes, "weights wired"),
            Err(error) => tracing::warn!(error = %error.what(), "weights cannot be wired"),
        }
    }
}

/// Keeps MLX within the scratch memory: half of it for freed buffers, half for the temporary arrays of queued work.
pub(crate) fn limit_mlx(budget: MemoryBudget, weights: u64, is_gpu: bool) {
    let half = budget.scratch / 2;
    // Back ends without such limits refuse, and need none.
    let _ = mlx_rs::memory::set_cache_limit(half.min(MAX_BUFFER_CACHE_BYTES[usize::from(is_gpu)]) as usize);
    // Above this limit MLX waits for the device before it queues more.
    let _ = mlx_rs::memory::set_memory_limit((weights + budget.kv + half) as usize);
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    fn gpu(bytes: u64, is_metal: bool) -> GpuMemory {
        GpuMemory { bytes, is_metal }
    }

    #[test]
    fn weights_of_any_size_are_wired_within_the_limit() {
        assert_eq!(
            [10, 50, 51, 100, 101].map(|weights| gpu(100, true).wired(weights)),
            [10, 50, 51, 100, 100]
        );
    }

    #[test]
    fn automatic_budget_follows_device_memory() {
        let rule = BudgetRule::Automatic { memory: 32 * GIB };
        let kv_gib = |gpu| rule.budget(gpu, 16 * GIB).kv / GIB;
        let gpus = [None, Some(gpu(20 * GIB, true)), Some(gpu(100 * GIB, false))];
        assert_eq!(gpus.map(kv_gib), [6, 3, 54]);
    }

    #[test]
    fn model_refusal_suggests_a_remedy() {
        let metal = Some(gpu(20 * GIB, true));
        let cost = RowCost { state: 700 << 20, ..1.into() };
        let automatic = BudgetRule::Automatic { memory: 32 * GIB };
        assert_eq!(automatic.check(metal, cost, 18 * GIB, 0), Ok(()));
        let refused = automatic.check(metal, cost, 18 * GIB, 2 * GIB);
        assert!(refused.is_err_and(|why| why.contains("iogpu.wired_limit_mb")));
        let fixed = |mib: u64, weights| BudgetRule::Fixed(mib << 20).check(metal, cost, weights, 0);
        assert!(fixed(746, 0).is_err_and(|why| why.contains("needs 747 at least")));
        assert_eq!(fixed(747, 0), Ok(()));
        assert!(fixed(2048, 19 * GIB).is_err_and(|why| why.contains("lower engine.kv_budget_mib")));
    }
}
