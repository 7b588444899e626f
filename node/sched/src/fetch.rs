//! Decides whether to keep waiting for KV from other nodes, or to prefill locally.
//!
//! The KV comes either from another node's prefix cache (the *source*), or from a pipelined prefill, in which other
//! engines (the *stages*) each prefill a range of layers. A *state snapshot*, called a *tail* in identifiers, holds a
//! model's recurrent states and sliding-window KV at one token position.

use std::ops::Range;
use std::time::Duration;

use crate::kv_cache::BLOCK_TOKENS;

/// Minimum number of uncached tokens for which KV is fetched from another node. Fewer tokens can be prefilled locally
/// in the time that connecting takes.
pub const MIN_FETCHED_TOKENS: u32 = BLOCK_TOKENS;
/// Shortest timeout for the source node's first reply, and then for its first KV. The timeout has to cover getting the
/// coordinator's permission, connecting, and one forward pass on the source node.
const MIN_START_WAIT: Duration = Duration::from_secs(5);
/// Time after the first KV during which a slow transfer is tolerated, so that the connection can ramp up.
const WARM_UP: Duration = Duration::from_secs(3);
/// A fetch is abandoned after receiving no data for this long.
const MAX_SILENCE: Duration = Duration::from_secs(10);
/// Number of tokens between the state snapshots that pipeline stages send, which limits the work lost if a stage fails.
/// The value matches the interval of the KV cache's periodic checkpoints.
const STAGE_TAIL_INTERVAL: u32 = 8192;
/// Fixed time by which a pipelined prefill may lag behind a local prefill. The allowance covers start-up, connecting,
/// and an interactive request delaying one of the stages.
const STAGE_GRACE: Duration = Duration::from_secs(15);
/// In addition to `STAGE_GRACE`, a pipelined prefill may lag by the time needed to prefill this many tokens, since a KV
/// block passes through all stages before it arrives.
const STAGE_LAG_TOKENS: u32 = 8 * BLOCK_TOKENS;

/// The progress of a KV fetch from another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FetchProgress {
    /// Size of the transfer in bytes, as announced by the source node; `None` before its first reply.
    pub offered: Option<u64>,
    pub received: u64,
    /// Time since the first KV arrived. A busy source serves its transfers in turn, so the wait before says nothing
    /// about the rate.
    pub elapsed: Duration,
    /// Time since the last byte arrived, or since the request if none has.
    pub silence: Duration,
    /// Time needed to prefill the rest locally if the fetch were abandoned now. A model with recurrent states or
    /// sliding windows would have to restart from the last state snapshot received.
    pub prefill: Duration,
    /// Number of fetches that this engine is running at once. They share the network link, but would also share the GPU
    /// if prefilled locally, so the local prefill time is multiplied by this number.
    pub fetches: u32,
}

impl FetchProgress {
    /// Whether finishing the fetch is expected to be faster than prefilling the rest.
    pub fn should_continue(&self) -> bool {
        let Some(offered) = self.offered.filter(|_| self.received > 0) else {
            return self.silence < self.prefill.clamp(MIN_START_WAIT, MAX_SILENCE);
        };

        let rest = offered.saturating_sub(self.received) as f64;
        let prefill = self.prefill.as_secs_f64() * f64::from(self.fetches);
        let is_faster = rest * self.elapsed.as_secs_f64() <= prefill * self.received as f64;
        self.silence < MAX_SILENCE && (self.elapsed < WARM_UP || is_faster)
    }
}

/// Returns the token positions, ascending, at which pipeline stages should send state snapshots while prefilling the
/// range `lacking`. A model with recurrent states or sliding windows can resume only from a snapshot.
pub fn stage_ends(lacking: Range<u32>, needs_tail: bool, checkpoints: &[u32]) -> Vec<u32> {
    let periodic = (0..lacking.end).step_by(STAGE_TAIL_INTERVAL as usize);
    let mut ends: Vec<u32> = periodic.chain(checkpoints.iter().copied()).collect();
    ends.retain(|end| needs_tail && lacking.start < *end && *end < lacking.end);
    ends.push(lacking.end);
    ends.sort_unstable();
    ends.dedup();
    ends
}

/// Deadline for the next KV block of a pipelined prefill. When it passes, this engine prefills locally.
///
/// Each block extends the deadline by the time that prefilling it locally would take (`prefill_time`), so a pipeline
/// that is slower than this engine alone eventually misses the deadline. The accumulated slack is capped, so that a
/// stall late in a long prompt is noticed too.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StageDeadline {
    began: Duration,
    /// The deadline; `None` until the first block arrives. Until then it is recomputed on every check, since an engine
    /// that has just loaded the model is still measuring its prefill speed.
    at: Option<Duration>,
    /// Position up to which KV blocks have arrived.
    arrived: u32,
    end: u32,
}

impl StageDeadline {
    pub fn new(lacking: Range<u32>, now: Duration) -> Self {
        Self { began: now, at: None, arrived: lacking.start, end: lacking.end }
    }

    /// Extends the deadline after receiving the KV block that ends at position `arrived`. `reached` is the position
    /// from which a local prefill would resume if the pipeline were abandoned.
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
        // The pipeline always starts at the first token, even if this engine has a prefix cached.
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

    /// The index of the KV block at which the pipeline misses its deadline, among 200 blocks that each take 4 s to
    /// prefill locally.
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
        // With 60 blocks cached, the first missing block takes minutes to arrive.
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

    /// The progress of fetching 3.4 GB instead of prefilling for 223 s: 50,000 tokens of a 27B model.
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
        assert_eq!([(5, 110), (5, 16), (5, 14), (5, 1)].map(continues), [true, true, false, false]);
        // The first fetch is still warming up, and the second is nearly done.
        assert_eq!([(2, 1), (300, 10)].map(continues), [true, true]);
        let shared = FetchProgress { fetches: 2, ..after(5, 14) };
        assert!(shared.should_continue());
    }

    #[test]
    fn the_first_kv_may_take_as_long_as_the_offer() {
        let continues = |silence, prefill| {
            let progress = FetchProgress {
                silence: Duration::from_secs(silence),
                prefill: Duration::from_secs(prefill),
                ..after(silence, 0)
            };
            progress.should_continue()
        };
        assert_eq!([3, 9, 10].map(|silence| continues(silence, 47)), [true, true, false]);
        assert_eq!([4, 5].map(|silence| continues(silence, 1)), [true, false]);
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
