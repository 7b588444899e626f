//! Measures how fast this machine runs a model, so that the router can compare machines. To keep the results
//! independent of the workload, only two kinds of step are timed: pure prefill steps, and decode steps of a single
//! sequence without n-gram drafts. A batch job has few of either, so mixed steps that are mostly prefill are used until
//! a pure prefill step has been measured. A *sample* is the measured duration of one step.

use std::time::Duration;

use pomona_common::machine::speed::ModelSpeed;

use crate::draft_depth::Source;
use crate::prefill_cost::{MIN_CHUNK_TOKENS, PrefillCost};
use crate::step::{RowWork, Step};

/// Seconds of work that a moving average covers.
const MEMORY_S: f64 = 10.0;
/// Seconds of measured work that an average must cover before it may be recorded as the best speed seen.
const SETTLED_S: f64 = 2.0;
/// A step's measured duration is capped at this multiple of its expected duration, so that a stall barely affects the
/// average. A step whose drafts are all rejected stays below the cap.
const STALL_FACTOR: f64 = 4.0;
/// After this long without a measurement, the best speed seen is reported instead of the latest. Otherwise a machine
/// that was slow once would get no more requests, and so never show that it has recovered.
const STALE_AFTER: Duration = Duration::from_mins(10);
/// Minimum number of tokens in a step for its measurement to be trusted on its own. Loading kernels is then only a
/// small part of the step's time.
const TRUSTED_TOKENS: f64 = 512.0;
/// Prefill chunks with fewer tokens than this are averaged separately, since per-step overhead dominates their time.
const LONG_CHUNK_TOKENS: f64 = 128.0;
/// Minimum number of tokens for a mixed prefill and decode step to count as compute-bound, and so be measured.
const MIXED_STEP_TOKENS: u32 = 64;
/// Share of a short chunk's time that is assumed to scale with its tokens; the rest is per-step overhead. Too low a
/// value corrects itself: the machine looks fast, is sent a long prompt, and measures it. Too high a value would keep
/// long prompts from being routed here.
const SHORT_CHUNK_SHARE: f64 = 0.5;
/// Context length from which attention slows decoding so much that its speed is not comparable between machines.
const LONG_CONTEXT: u32 = 8192;

/// The measured prefill and decode speeds of one model.
#[derive(Debug, Clone, Default)]
pub(crate) struct SpeedMeter {
    long_chunks: Average,
    mixed_steps: Average,
    short_chunks: Average,
    short_contexts: Average,
    long_contexts: Average,
}

impl SpeedMeter {
    /// Records the time of a whole step, in which `accepted` draft tokens were accepted.
    pub(crate) fn note(
        &mut self,
        step: &Step,
        cost: PrefillCost,
        took: Duration,
        accepted: usize,
        now: Duration,
    ) {
        match &step.rows[..] {
            [] => {}
            // Steps with n-gram drafts are skipped, since their acceptance depends on the text and not on the machine.
            [row] if row.len == 1 && row.emits && step.drafting.source != Some(Source::Lookup) => {
                let average =
                    if row.start < LONG_CONTEXT { &mut self.short_contexts } else { &mut self.long_contexts };
                let seconds = took.saturating_sub(step.drafting.catch_up).as_secs_f64();
                average.note(seconds, 1.0 + accepted as f64, now);
            }
            rows if rows.iter().all(|row| row.len >= MIN_CHUNK_TOKENS) => {
                let (seconds, tokens) = (took.as_secs_f64(), weighed_tokens(rows, cost));
                if tokens >= LONG_CHUNK_TOKENS {
                    self.long_chunks.note(seconds, tokens, now);
                } else {
                    self.short_chunks.note(seconds * SHORT_CHUNK_SHARE, tokens, now);
                }
            }
            rows => {
                let tokens: u32 = rows.iter().map(|row| row.len).sum();
                if tokens >= MIXED_STEP_TOKENS && tokens as usize >= 2 * rows.len() {
                    self.mixed_steps.note(took.as_secs_f64(), weighed_tokens(rows, cost), now);
                }
            }
        }
    }

    /// Prefill time in seconds per token at zero context: the best sustained value, or the latest if there is none yet.
    pub(crate) fn best_prefill_s(&self, now: Duration) -> Option<f64> {
        self.long_chunks.best.or(self.long_chunks.rate(now)).or(self.short_chunks.rate(now))
    }

    fn prefill_s(&self, now: Duration) -> Option<f64> {
        self.long_chunks.rate(now).or(self.mixed_steps.rate(now)).or(self.short_chunks.rate(now))
    }

    pub(crate) fn speed(&self, cost: PrefillCost, now: Duration) -> ModelSpeed {
        let (short, long) = (self.short_contexts.rate(now), self.long_contexts.rate(now));
        // Prefer the decode speed measured at short contexts, unless it is stale: a machine that serves only coding
        // agents may see no short context for days.
        let is_outdated = self.long_contexts.last > self.short_contexts.last + STALE_AFTER;
        let decode = if is_outdated { long.or(short) } else { short.or(long) };
        let nanoseconds = |seconds: f64| (seconds * 1e9).round() as u64;
        ModelSpeed {
            prefill_ns_per_token: self.prefill_s(now).map(nanoseconds),
            context_unit: cost.context_unit,
            decode_ns_per_token: decode.map(nanoseconds),
            staging: None,
        }
    }
}

/// The step's token count, with each token weighted by its cost relative to a token at zero context.
fn weighed_tokens(rows: &[RowWork], cost: PrefillCost) -> f64 {
    rows.iter().map(|row| f64::from(row.len) * cost.relative(row.start + row.len / 2)).sum()
}

/// A moving average of seconds per token.
#[derive(Debug, Clone, Copy, Default)]
struct Average {
    seconds: f64,
    tokens: f64,
    samples: u32,
    /// When the average was last updated.
    last: Duration,
    /// The lowest seconds per token that were sustained for `SETTLED_S`.
    best: Option<f64>,
}

impl Average {
    fn note(&mut self, seconds: f64, tokens: f64, now: Duration) {
        if seconds <= 0.0 {
            return;
        }
        // Restart the average if it is stale, or if this second measurement is faster than the first, which included
        // the time to load kernels.
        let beats_first = self.samples == 1 && seconds * self.tokens < self.seconds * tokens;
        if self.is_stale(now) || beats_first {
            self.forget(tokens, now);
        }
        let limit =
            if self.tokens > 0.0 { STALL_FACTOR * tokens * self.seconds / self.tokens } else { seconds };
        self.seconds += seconds.min(limit);
        self.tokens += tokens;
        self.samples = self.samples.saturating_add(1);
        self.last = now;
        if self.seconds >= SETTLED_S && self.samples > 1 {
            let rate = self.seconds / self.tokens;
            self.best = Some(self.best.map_or(rate, |best| best.min(rate)));
        }
        let kept = (MEMORY_S / self.seconds).min(1.0);
        self.seconds *= kept;
        self.tokens *= kept;
    }

    /// Restarts the average. If it was based on several measurements, the currently reported speed is kept as the
    /// starting value, with the weight of one step of `tokens` tokens.
    fn forget(&mut self, tokens: f64, now: Duration) {
        (self.seconds, self.tokens) = match self.rate(now).filter(|_| self.samples > 1) {
            Some(rate) => (rate * tokens, tokens),
            None => (0.0, 0.0),
        };
    }

    fn is_stale(&self, now: Duration) -> bool {
        now.saturating_sub(self.last) >= STALE_AFTER
    }

    fn rate(&self, now: Duration) -> Option<f64> {
        let is_measured = self.samples > 1 || self.tokens >= TRUSTED_TOKENS;
        let latest = is_measured.then(|| self.seconds / self.tokens)?;
        Some(self.best.filter(|_| self.is_stale(now)).unwrap_or(latest))
    }
}

#[cfg(test)]
mod tests {
    use pomona_common::Class;

    use super::*;
    use crate::KvSlot;
    use crate::draft_depth::Drafting;
    use crate::tier::Tier;

    #[derive(Default)]
    struct Engine {
        meter: SpeedMeter,
        now: Duration,
    }

    impl Engine {
        fn run(&mut self, times: usize, step: &Step, ms: u64, accepted: usize) {
            let took = Duration::from_millis(ms);
            for _ in 0..times {
                self.now += took;
                self.meter.note(step, PrefillCost::default(), took, accepted, self.now);
            }
        }

        fn decode_ms(&self) -> Option<u64> {
            let speed = self.meter.speed(PrefillCost::default(), self.now);
            speed.decode_ns_per_token.map(|ns| (ns + 500_000) / 1_000_000)
        }

        fn prefill_us(&self) -> Option<u64> {
            let speed = self.meter.speed(PrefillCost::default(), self.now);
            speed.prefill_ns_per_token.map(|ns| (ns + 500) / 1000)
        }
    }

    /// A step with one sequence for each pair of start position and length.
    fn step(rows: &[(u32, u32)]) -> Step {
        let row = |&(start, len): &(u32, u32)| RowWork {
            id: 1,
            kv_slot: KvSlot::shared(8192, 0),
            start,
            len,
            emits: len == 1,
            drafts: Vec::new(),
        };
        Step {
            class: Class::Interactive,
            tier: Tier::Interactive,
            model: "m".parse().unwrap(),
            rows: rows.iter().map(row).collect(),
            paused: Vec::new(),
            drafting: Drafting::default(),
        }
    }

    fn drafted(source: Source) -> Step {
        let mut step = step(&[(100, 1)]);
        step.drafting.source = Some(source);
        step
    }

    #[test]
    fn nothing_is_known_before_two_steps_and_a_slow_first_one_is_dropped() {
        let mut engine = Engine::default();
        assert_eq!((engine.prefill_us(), engine.decode_ms()), (None, None));
        engine.run(1, &step(&[(100, 1)]), 3000, 0);
        assert_eq!(engine.decode_ms(), None);
        engine.run(1, &step(&[(101, 1)]), 20, 0);
        assert_eq!((engine.prefill_us(), engine.decode_ms()), (None, Some(20)));
    }

    #[test]
    fn batched_steps_do_not_count_and_mixed_ones_only_until_a_prompt_has_run_alone() {
        let mut engine = Engine::default();
        engine.run(10, &step(&[(100, 1)]), 20, 0);
        engine.run(500, &step(&[(100, 1); 64]), 350, 0);
        assert_eq!((engine.prefill_us(), engine.decode_ms()), (None, Some(20)));

        let mixed = step(&[(0, 1), (0, 999)]);
        engine.run(2, &mixed, 6000, 0);
        assert!(engine.prefill_us().is_some_and(|us| us.abs_diff(4000) < 10), "{:?}", engine.prefill_us());

        engine.run(1, &step(&[(0, 1000)]), 3000, 0);
        engine.run(50, &mixed, 6000, 0);
        assert_eq!((engine.prefill_us(), engine.decode_ms()), (Some(2000), Some(20)));
    }

    #[test]
    fn a_drafter_counts_and_looked_up_drafts_do_not() {
        let mut engine = Engine::default();
        engine.run(100, &drafted(Source::Drafter), 30, 2);
        assert_eq!(engine.decode_ms(), Some(10));
        engine.run(500, &drafted(Source::Lookup), 40, 31);
        assert_eq!(engine.decode_ms(), Some(10));
    }

    #[test]
    fn chunks_at_any_context_give_the_speed_that_predicts_their_sum() {
        let mut engine = Engine::default();
        let mut total_ms = 0;
        for start in (0..8000).step_by(1000) {
            // A token takes 1 ms at zero context, and 1 ms more for each 1,000 tokens of context.
            let ms = u64::from(start) + 1500;
            engine.run(1, &step(&[(start, 1000)]), ms, 0);
            assert_eq!(engine.prefill_us(), Some(1000), "{start}");
            total_ms += ms;
        }
        let speed = engine.meter.speed(PrefillCost::default(), engine.now);
        assert_eq!(speed.prefill_time(0..8000), Some(Duration::from_millis(total_ms)));
    }

    #[test]
    fn short_prompts_count_only_until_a_long_one_has_run() {
        let mut engine = Engine::default();
        engine.run(2, &step(&[(0, 20)]), 202, 0);
        assert_eq!(engine.prefill_us(), Some(5000));
        engine.run(1, &step(&[(0, 1000)]), 3000, 0);
        engine.run(100, &step(&[(0, 20)]), 202, 0);
        assert_eq!(engine.prefill_us(), Some(2000));
    }

    #[test]
    fn a_stall_hardly_counts_and_a_lasting_slowdown_does_until_the_machine_has_idled() {
        let (mut engine, lone) = (Engine::default(), step(&[(100, 1)]));
        engine.run(200, &lone, 20, 0);
        engine.run(1, &lone, 8000, 0);
        assert_eq!(engine.decode_ms(), Some(20));
        engine.run(2000, &lone, 60, 0);
        assert_eq!(engine.decode_ms(), Some(60));
        engine.now += STALE_AFTER;
        assert_eq!(engine.decode_ms(), Some(20));
        engine.run(1, &lone, 20, 0);
        assert_eq!(engine.decode_ms(), Some(20), "the slow average stays forgotten");
    }

    #[test]
    fn long_contexts_count_only_without_recent_short_ones() {
        let (mut engine, long) = (Engine::default(), step(&[(100_000, 1)]));
        engine.run(10, &long, 40, 0);
        assert_eq!(engine.decode_ms(), Some(40));
        engine.run(10, &step(&[(100, 1)]), 20, 0);
        engine.run(100, &long, 40, 0);
        assert_eq!(engine.decode_ms(), Some(20));
        engine.run(20_000, &long, 40, 0);
        assert_eq!(engine.decode_ms(), Some(40));
    }
}
