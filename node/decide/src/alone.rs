//! Whether a node that reaches no coordinator has room for a requested model, by the rule of the coordinators' planner.

use pomona_common::machine::capacity::{RESERVE_BYTES, RESERVE_NOW_BYTES, kv_floor};

/// A node's memory, in bytes.
#[derive(Debug, Clone, Copy)]
pub struct Memory {
    pub total: u64,
    pub gpu_limit: Option<u64>,
    /// The configured KV budget; `None` for an automatic one.
    pub kv_budget: Option<u64>,
    /// Weights of the models that it is to hold already.
    pub held: u64,
    /// What a load can take now; `None` if unknown, or if the system makes room by compressing other programs.
    pub available: Option<u64>,
}

impl Memory {
    /// Whether these further bytes of weights fit. Nothing is unloaded for them.
    pub fn fits(&self, weights: u64) -> bool {
        let limit = self
            .total
            .saturating_sub(RESERVE_BYTES)
            .min(self.gpu_limit.unwrap_or(u64::MAX));
        let kv = self.kv_budget.unwrap_or_else(|| kv_floor(self.total));
        let is_available = |available: u64| weights <= available.saturating_sub(RESERVE_NOW_BYTES);
        weights.saturating_add(self.held).saturating_add(kv) <= limit
            && self.available.is_none_or(is_available)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    #[test]
    fn weights_fit_beside_others_the_kv_and_the_reserve() {
        let mac = Memory {
            total: 32 * GIB,
            gpu_limit: Some(24 * GIB),
            kv_budget: None,
            held: 0,
            available: None,
        };
        for (memory, most) in [
            (mac, 22 * GIB),
            (Memory { held: 6 * GIB, ..mac }, 16 * GIB),
            (
                Memory {
                    kv_budget: Some(8 * GIB),
                    ..mac
                },
                16 * GIB,
            ),
            (
                Memory {
                    gpu_limit: None,
                    ..mac
                },
                28 * GIB,
            ),
            (
                Memory {
                    available: Some(4 * GIB),
                    ..mac
                },
                7 * GIB / 2,
            ),
        ] {
            assert!(memory.fits(most) && !memory.fits(most + 1), "{memory:?}");
        }
    }
}
