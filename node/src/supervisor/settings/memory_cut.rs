//! Turns a share of the usual memory budget into the figures from which an engine derives its budget.

use pomona_common::machine::capacity::memory_for_engine;

/// An engine's weights, and its budget for KV caches and scratch memory, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::supervisor) struct MemoryUse {
    pub(in crate::supervisor) weights: u64,
    pub(in crate::supervisor) budget: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct MemoryCut {
    pub(super) percent: u32,
    /// Of the last engine without a cut; `None` if that never reported, as after a failure in its first load.
    pub(super) usual: Option<MemoryUse>,
}

impl MemoryCut {
    pub(super) fn of(self, bytes: u64) -> u64 {
        bytes / 100 * u64::from(self.percent)
    }

    /// The machine's memory as the engine is told it. A share of the real one would cut far more than the budget's
    /// share beside a large model, and nothing under a lower limit of the GPU.
    pub(super) fn machine_memory(self, real: u64) -> u64 {
        match self.usual {
            Some(usual) => memory_for_engine(usual.weights.saturating_add(self.of(usual.budget))).min(real),
            None => real,
        }
    }
}

#[cfg(test)]
mod tests {
    use pomona_common::machine::capacity::{GpuLimit, MemoryBudget};

    use super::*;

    const GIB: u64 = 1 << 30;

    #[test]
    fn an_engine_derives_the_wanted_share_and_keeps_its_floor() {
        let budget =
            |memory, weights| MemoryBudget::for_machine(memory, Some(GpuLimit::Unified(21 * GIB)), weights);
        let cut = |weights, percent| {
            let whole = budget(32 * GIB, weights);
            let usual = MemoryUse { weights, budget: whole.kv + whole.scratch };
            (whole.kv, budget(MemoryCut { percent, usual: Some(usual) }.machine_memory(32 * GIB), weights).kv)
        };

        for percent in [75, 50, 40] {
            let (whole, smaller) = cut(5 * GIB, percent);
            assert_eq!((smaller as f64 * 100.0 / whole as f64).round() as u32, percent);
        }
        assert_eq!(cut(17 * GIB, 40).1, 2 * GIB);
    }
}
