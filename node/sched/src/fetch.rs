//! Decides whether KV is fetched from other nodes or prefilled.

use std::ops::Range;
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
/// Distance of the tails that stages send, which bounds what a failure loses. A row's periodic checkpoints lie there too.
const STAGE_TAIL_INTERVAL: u32 = 8192;
/// Time by which stages may always lag behind a prefill: for their start, their connections and an editor's request.
const STAGE_GRACE: Duration = Duration::from_secs(15);
/// They may also lag by the prefill of this many tokens, since a block passes all stages before it arrives.
const STAGE_LAG_TOKENS: u32 = 8 * BLOCK_TOKENS;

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

/// Ascending lengths of the prefixes that a row asks of stages, if it lacks these tokens. A model with states or windows
/// can be continued only from them.
pub fn stage_ends(lacking: Range<u32>, needs_tail: bool, checkpoints: &[u32]) -> Vec<u32> {
    let periodic = (0..lacking.end).step_by(STAGE_TAIL_INTERVAL as usize);
    let mut ends: Vec<u32> = periodic.chain(checkpoints.iter().copied()).collect();
    ends.retain(|end| needs_tail && lacking.start < *end && *end < lacking.end);
    ends.push(lacking.end);
    ends.sort_unstable();
    ends.dedup();
    ends
}

/// Time at which the stages of a shared prefill are given up, unless their next block has arrived.
///
/// Each block adds the time of its own prefill, so stages that are slower than one engine run out of time. Their lead is
/// capped, so that a stall late in a long prompt is noticed too. `prefill_time` is that of this engine alone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StageDeadline {
    began: Duration,
    /// `None` until the first block, since an engine that has just loaded the model learns its speed meanwhile.
    at: Option<Duration>,
    /// Position up to which blocks are there.
    arrived: u32,
    end: u32,
}

impl StageDeadline {
    pub fn new(lacking: Range<u32>, now: Duration) -> Self {
        Self { began: now, at: None, arrived: lacking.start, end: lacking.end }
    }

    /// Notes the block that ends at `arrived`. A prefill would start at `reached`.
    pub fn note_block(
        &mut self,
        arrived: u32,
        reached: u32,
        now: Duration,
        prefill_time: impl Fn(Range<u32>) -> Duration,
    ) {
        let extended = self.due(&prefill_time) + prefill_time(self.arrived..arrived);
        self.arrived = arrived;
        self.at = Some(extended.min(now + self.max_wait(reached, prefill_time)));
    }

    pub fn has_passed(&self, now: Duration, prefill_time: impl Fn(Range<u32>) -> Duration) -> bool {
        now >= self.due(prefill_time)
    }

    fn due(&self, prefill_time: impl Fn(Range<u32>) -> Duration) -> Duration {
        // Stages start at the first token, whatever the row has.
        self.at.unwrap_or_else(|| self.began + self.max_wait(0, prefill_time))
    }

    fn max_wait(&self, from: u32, prefill_time: impl Fn(Range<u32>) -> Duration) -> Duration {
        STAGE_GRACE + prefill_time(from..self.end.min(self.arrived + STAGE_LAG_TOKENS))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stages_send_tails_at_checkpoints_and_every_8192_tokens() {
        let checkpoints = [19_990, 300, 16_384, 9000, 20_000];
        assert_eq!(stage_ends(300..20_000, true, &checkpoints), [8192, 9000, 16_384, 19_990, 20_000]);
        assert_eq!(stage_ends(300..20_000, false, &checkpoints), [20_000]);
    }

    /// Number of the block for which stages are given up, of 200 that take one engine 4 s each.
    fn given_up_at(cached_blocks: u32, seconds_for_block: impl Fn(u32) -> u64) -> Option<u32> {
        let prefill_time = |tokens: Range<u32>| Duration::from_secs(tokens.len() as u64) / 128;
        let (lacking, mut now) = (cached_blocks * BLOCK_TOKENS..200 * BLOCK_TOKENS, Duration::ZERO);
        let mut deadline = StageDeadline::new(lacking, now);
        for block in 0..200 {
            now += Duration::from_secs(seconds_for_block(block));
            if deadline.has_passed(now, prefill_time) {
                return Some(block);
            }
            if block >= cached_blocks {
                let end = (block + 1) * BLOCK_TOKENS;
                deadline.note_block(end, end, now, prefill_time);
            }
        }
        None
    }

    #[test]
    fn stages_are_kept_while_they_beat_one_engine() {
        assert_eq!(given_up_at(0, |_| 3), None);
        // The first block that the row lacks takes minutes.
        assert_eq!(given_up_at(60, |_| 3), None);
        assert_eq!(given_up_at(0, |block| if block == 100 { 40 } else { 1 }), None);
    }

    #[test]
    fn the_wait_for_the_first_block_follows_the_speed_that_is_learned_meanwhile() {
        let deadline = StageDeadline::new(13_000..40_000, Duration::ZERO);
        let has_passed = |tokens_per_s: u32| {
            let prefill_time = |tokens: Range<u32>| Duration::from_secs(tokens.len() as u64) / tokens_per_s;
            deadline.has_passed(Duration::from_secs(125), prefill_time)
        };
        assert_eq!([300, 54].map(has_passed), [true, false]);
    }

    #[test]
    fn slow_or_stalled_stages_are_given_up() {
        assert_eq!(given_up_at(0, |_| 8), Some(10));
        assert_eq!(given_up_at(0, |block| if block == 100 { 50 } else { 1 }), Some(100));
    }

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
        assert_eq!([(5, 110), (5, 16), (5, 14), (5, 0)].map(continues), [true, true, false, false]);
        // The rate is not known yet; and little is left.
        assert_eq!([(2, 0), (300, 10)].map(continues), [true, true]);
        let shared = FetchProgress { fetches: 2, ..after(5, 14) };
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
        assert_eq!([9, 10].map(|silence| continues(Some(1), silence, 223)), [true, false]);
        assert_eq!([9, 10].map(|silence| continues(None, silence, 223)), [true, false]);
        assert_eq!([4, 5].map(|silence| continues(None, silence, 1)), [true, false]);
    }
}
