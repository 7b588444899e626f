//! Decides whether KV is fetched from another node or prefilled.

use std::time::Duration;

use crate::kv_cache::BLOCK_TOKENS;

/// Fewest missing tokens for which another node is asked. Fewer are prefilled while a connection is made.
pub const MIN_FETCHED_TOKENS: u32 = BLOCK_TOKENS;
/// Bounds of the wait for the source's offer. It includes a permit, a connection and a step of the source.
const MIN_OFFER_WAIT: Duration = Duration::from_secs(5);
const MAX_OFFER_WAIT: Duration = Duration::from_secs(10);
/// Time before the rate counts, in which a connection reaches its speed.
const WARM_UP: Duration = Duration::from_secs(3);
/// Time without a byte after which the source counts as lost.
const MAX_SILENCE: Duration = Duration::from_secs(10);

/// A fetch that waits for the source.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FetchProgress {
    /// Bytes that the source has offered; `None` before its offer.
    pub offered: Option<u64>,
    pub received: u64,
    /// Time since the offer.
    pub elapsed: Duration,
    /// Time since the last byte, or since the request.
    pub silence: Duration,
    /// Time to prefill the tokens that the fetch would still save. With states or windows, these are all since the last
    /// tail.
    pub prefill: Duration,
    /// Number of this engine's fetches. They share the link, as their prefills would share the device.
    pub fetches: u32,
}

impl FetchProgress {
    /// Whether the rest is expected sooner than its prefill would end.
    pub fn should_continue(&self) -> bool {
        let Some(offered) = self.offered else {
            return self.silence < self.prefill.clamp(MIN_OFFER_WAIT, MAX_OFFER_WAIT);
        };
        let rest = offered.saturating_sub(self.received) as f64;
        let prefill = self.prefill.as_secs_f64() * f64::from(self.fetches);
        let is_faster = rest * self.elapsed.as_secs_f64() <= prefill * self.received as f64;
        self.silence < MAX_SILENCE && (self.elapsed < WARM_UP || is_faster)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// 3.4 GB instead of 223 s of prefill: 50,000 tokens of a 27B model.
    fn after(seconds: u64, megabytes_per_second: u64) -> FetchProgress {
        FetchProgress {
            offered: Some(3_400_000_000),
            received: seconds * megabytes_per_second * 1_000_000,
            elapsed: Duration::from_secs(seconds),
            silence: Duration::ZERO,
            prefill: Duration::from_secs(223),
            fetches: 1,
        }
    }

    #[test]
    fn a_fetch_continues_while_it_beats_prefill() {
        let continues = |(seconds, rate)| after(seconds, rate).should_continue();
        assert_eq!(
            [(5, 110), (5, 16), (5, 14), (5, 0)].map(continues),
            [true, true, false, false]
        );
        // The rate is not known yet; and little is left.
        assert_eq!([(2, 0), (300, 10)].map(continues), [true, true]);
        let shared = FetchProgress {
            fetches: 2,
            ..after(5, 14)
        };
        assert!(shared.should_continue());
    }

    #[test]
    fn a_silent_source_is_given_up() {
        let continues = |offered, silence, prefill| {
            let progress = FetchProgress {
                offered,
                silence: Duration::from_secs(silence),
                prefill: Duration::from_secs(prefill),
                ..after(30, 110)
            };
            progress.should_continue()
        };
        assert_eq!(
            [9, 10].map(|silence| continues(Some(1), silence, 223)),
            [true, false]
        );
        assert_eq!(
            [9, 10].map(|silence| continues(None, silence, 223)),
            [true, false]
        );
        assert_eq!([4, 5].map(|silence| continues(None, silence, 1)), [true, false]);
    }
}
