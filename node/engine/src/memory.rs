//! Limits for MLX's buffer cache and for wired weights, and whether a model fits the GPU.

use crate::backend::Backend;
use crate::device;

/// Set to `false`, weights are never wired.
const WIRING_VARIABLE: &str = "POMONA_WIRE_WEIGHTS";
/// Divisor of the KV budget that limits MLX's cache of freed buffers. MLX's own limit is nearly all memory, which gates
/// then take for the engine's.
const CACHE_LIMIT_DIVISOR: u64 = 4;
/// Weights above this part of the GPU's memory, as a divisor, are wired. Near the limit macOS pages them out between
/// steps, which then take 10 to 40 times as long (mlx-lm#652); small ones are left alone.
const WIRING_THRESHOLD_DIVISOR: u64 = 2;

/// The memory of this machine's GPU, and what is done with it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct GpuMemory {
    bytes: u64,
    is_metal: bool,
}

impl GpuMemory {
    /// `None` on a CPU, or where MLX does not say.
    pub(crate) fn of(backend: &Backend) -> Option<Self> {
        let bytes = backend.is_gpu().then(device::gpu_memory).flatten()?;
        let is_metal = backend.name == "metal";
        Some(Self { bytes, is_metal })
    }

    /// Checks that these weights fit beside those that are loaded and the KV budget, all in bytes.
    pub(crate) fn check(self, weights: u64, loaded: u64, kv_budget: u64) -> Result<(), String> {
        if weights + loaded + kv_budget <= self.bytes {
            return Ok(());
        }
        let gib = |bytes: u64| bytes as f64 / f64::from(1 << 30);
        Err(format!(
            "its weights take {:.1} GiB, with {:.1} of other models and {:.1} for KV caches more than the {:.1} of the GPU: \
             pull it with fewer bits, or lower engine.kv_budget_mib",
            gib(weights),
            gib(loaded),
            gib(kv_budget),
            gib(self.bytes)
        ))
    }

    /// Bytes to wire when weights of this size are loaded. No more than these: with room for more, concurrent work
    /// brought a Mac down (mlx#3186).
    fn wired(self, weights: u64) -> u64 {
        let is_large = weights > self.bytes / WIRING_THRESHOLD_DIVISOR;
        if is_large && weights <= self.bytes {
            weights
        } else {
            0
        }
    }

    /// Wires the weights that are loaded now, where that helps.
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

/// Bounds what MLX keeps of freed buffers.
pub(crate) fn limit_cache(kv_budget: u64) {
    // Back ends without such a cache refuse, and need none.
    let _ = mlx_rs::memory::set_cache_limit((kv_budget / CACHE_LIMIT_DIVISOR) as usize);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_large_weights_are_wired_and_nothing_beside_them() {
        let gpu = GpuMemory {
            bytes: 100,
            is_metal: true,
        };
        assert_eq!(
            [10, 50, 51, 100, 101].map(|weights| gpu.wired(weights)),
            [0, 0, 51, 100, 0]
        );
        assert!(gpu.check(70, 20, 10).is_ok());
        assert!(gpu.check(71, 20, 10).is_err_and(|why| why.contains("fewer bits")));
    }
}
