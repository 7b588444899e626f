//! Decides what a node avoids after its GPU has failed, and for how long. The cause often passes, as when a display
//! goes to sleep or another program frees its memory, so every limit ends by itself.

use std::collections::BTreeMap;
use std::time::Duration;

use pomona_common::ModelName;
use pomona_common::machine::gpu_limits::{GpuLimits, LengthLimit, MemoryLimit, USUAL_PROMPT_TOKENS};

/// Time for which a length is refused after its first failure. Each recurrence doubles it.
const INITIAL_REFUSAL: Duration = Duration::from_mins(5);
const MAX_REFUSAL: Duration = Duration::from_hours(8);
/// A limit recurs if the GPU fails again within this time after its expiry.
const RECURRENCE_WINDOW: Duration = Duration::from_hours(1);
/// Shares of the usual memory budget after one, two and more failures.
const MEMORY_PERCENTS: [u32; 3] = [75, 50, 40];
const MEMORY_LIMIT_DURATION: Duration = Duration::from_mins(30);

/// Limits are kept after their expiry, so that a recurrence is noticed.
#[derive(Debug, Clone, Default)]
pub struct GpuBackoff {
    /// By model, and by whether the length was unproven: one long prompt's history must not count against the others.
    lengths: BTreeMap<(ModelName, bool), RefusedLength>,
    memory: Option<SmallerBudget>,
    /// Tokens of each model's longest finished sequence.
    longest_answered: BTreeMap<ModelName, u32>,
}

#[derive(Debug, Clone, Copy)]
struct RefusedLength {
    tokens: u32,
    lasts: Duration,
    until: Duration,
}

#[derive(Debug, Clone, Copy)]
struct SmallerBudget {
    /// Position in [`MEMORY_PERCENTS`].
    step: usize,
    until: Duration,
    is_first: bool,
    /// Length of the sequence that lacked memory first.
    tokens: u32,
}

impl GpuBackoff {
    /// Refuses prompts of this length, at which nothing is left to try. Failures during a limit are one event.
    pub fn refuse_length(&mut self, model: &ModelName, tokens: u32, now: Duration) {
        self.lengths.retain(|_, refused| now < refused.until + RECURRENCE_WINDOW);

        let lasting = |lasts: Duration| RefusedLength { tokens, lasts, until: now + lasts };
        let key = (model.clone(), self.is_unproven(model, tokens));
        let refused = match self.lengths.get(&key) {
            Some(before) if now < before.until => {
                RefusedLength { tokens: tokens.min(before.tokens), ..*before }
            }
            Some(before) => lasting(MAX_REFUSAL.min(2 * before.lasts)),
            None => lasting(INITIAL_REFUSAL),
        };
        self.lengths.insert(key, refused);
    }

    /// Admits a length again that an answer has reached. After a limit's expiry, that shows that its cause has passed.
    pub fn note_success(&mut self, model: &ModelName, tokens: u32, now: Duration) {
        let longest = self.longest_answered.entry(model.clone()).or_default();
        *longest = tokens.max(*longest);

        self.memory.take_if(|memory| now >= memory.until && memory.tokens <= tokens);
        self.lengths.retain(|(of, _), refused| {
            let is_reached = of == model && refused.tokens <= tokens;
            if is_reached {
                refused.tokens = tokens.saturating_add(1);
            }
            !is_reached || now < refused.until
        });
    }

    /// Whether a sequence is longer than agents' usual prompts, and than all that have succeeded here.
    pub fn is_unproven(&self, model: &ModelName, tokens: u32) -> bool {
        tokens >= USUAL_PROMPT_TOKENS && self.longest_answered.get(model) < Some(&tokens)
    }

    /// Makes the memory budget a step smaller. `tokens` is the length of the longest sequence that ran.
    pub fn note_lack_of_memory(&mut self, tokens: u32, now: Duration) {
        self.memory = Some(match self.memory {
            Some(before) if now < before.until => {
                SmallerBudget { step: (before.step + 1).min(MEMORY_PERCENTS.len() - 1), ..before }
            }
            before => SmallerBudget {
                step: 0,
                until: now + MEMORY_LIMIT_DURATION,
                is_first: before.is_none_or(|before| now >= before.until + RECURRENCE_WINDOW),
                tokens,
            },
        });
    }

    /// The limits that are in force. `limited_contexts` are those that a smaller budget has left the engine.
    pub fn limits(&self, limited_contexts: &BTreeMap<ModelName, u32>, now: Duration) -> GpuLimits {
        let left_s = |until: Duration| (now < until).then(|| (until - now).as_secs());
        let entry = |model: &ModelName, tokens, left_s, is_first| {
            let longest_answered = self.longest_answered.get(model).copied();
            (model.clone(), LengthLimit { tokens, left_s, is_first, longest_answered })
        };

        // Of a model's two limits the later entry counts, which is the one at the shorter length.
        let lengths = self.lengths.iter().rev().filter_map(|((model, _), refused)| {
            Some(entry(model, refused.tokens, left_s(refused.until)?, refused.lasts == INITIAL_REFUSAL))
        });
        let memory = self.memory.and_then(|SmallerBudget { step, until, is_first, .. }| {
            let left_s = left_s(until)?;
            let lengths =
                limited_contexts.iter().map(|(model, tokens)| entry(model, *tokens, left_s, is_first));
            Some(MemoryLimit { percent: MEMORY_PERCENTS[step], left_s, lengths: lengths.collect() })
        });

        GpuLimits { lengths: lengths.collect(), memory }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn minutes(count: u64) -> Duration {
        Duration::from_secs(count * 60)
    }

    fn model() -> ModelName {
        "m".parse().unwrap()
    }

    fn limits(backoff: &GpuBackoff, at: u64) -> GpuLimits {
        backoff.limits(&[(model(), 20_000)].into(), minutes(at))
    }

    /// The refused length, the minutes that are left, and whether the limit is a first one.
    fn refusal(backoff: &GpuBackoff, at: u64) -> Option<(u32, u64, bool)> {
        let limit = limits(backoff, at).lengths.remove(&model())?;
        Some((limit.tokens, limit.left_s / 60, limit.is_first))
    }

    #[test]
    fn a_refusal_ends_by_itself_and_lasts_twice_as_long_after_a_recurrence() {
        let mut backoff = GpuBackoff::default();
        backoff.refuse_length(&model(), 60_000, minutes(0));
        assert_eq!([0, 5].map(|at| refusal(&backoff, at)), [Some((60_000, 5, true)), None]);

        backoff.refuse_length(&model(), 70_000, minutes(6));
        assert_eq!(refusal(&backoff, 6), Some((70_000, 10, false)));

        let mut at = 600;
        for expected in [5, 10, 20, 40, 80, 160, 320, 480, 480] {
            backoff.refuse_length(&model(), 70_000, minutes(at));
            assert_eq!(refusal(&backoff, at), Some((70_000, expected, expected == 5)));
            at += expected;
        }
    }

    #[test]
    fn failures_during_a_limit_do_not_lengthen_it() {
        let mut backoff = GpuBackoff::default();
        for (at, tokens) in [(0, 3000), (0, 900), (1, 520), (4, 2000)] {
            backoff.refuse_length(&model(), tokens, minutes(at));
            backoff.note_lack_of_memory(30_000, minutes(at));
        }

        assert_eq!(refusal(&backoff, 4), Some((520, 1, true)));
        assert!(limits(&backoff, 30).is_empty());
    }

    #[test]
    fn a_length_that_has_succeeded_since_is_not_refused() {
        let mut backoff = GpuBackoff::default();
        backoff.refuse_length(&model(), 60_000, minutes(0));
        for (reached, refused) in [(500, 60_000), (61_000, 61_001)] {
            backoff.note_success(&model(), reached, minutes(0));
            assert_eq!(refusal(&backoff, 0), Some((refused, 5, true)));
        }
        assert_eq!(limits(&backoff, 0).bounded(&"other".parse().unwrap(), None), None);
    }

    #[test]
    fn a_failure_after_a_success_at_that_length_is_a_new_event() {
        for (reached, expected) in [(500, (60_000, 10, false)), (60_000, (60_000, 5, true))] {
            let mut backoff = GpuBackoff::default();
            backoff.refuse_length(&model(), 60_000, minutes(0));
            backoff.note_success(&model(), reached, minutes(6));
            backoff.refuse_length(&model(), 60_000, minutes(7));

            assert_eq!(refusal(&backoff, 7), Some(expected));
        }
    }

    #[test]
    fn a_passing_fault_does_not_inherit_the_recurred_limit_of_a_long_prompt() {
        for tokens in [512, 30_000] {
            let mut backoff = GpuBackoff::default();
            backoff.note_success(&model(), 40_000, minutes(0));
            for at in [0, 5, 15] {
                backoff.refuse_length(&model(), 100_000, minutes(at));
            }
            backoff.refuse_length(&model(), tokens, minutes(16));

            assert_eq!(refusal(&backoff, 16), Some((tokens, 5, true)));
            assert_eq!(refusal(&backoff, 21), Some((100_000, 14, false)));
        }
    }

    #[test]
    fn a_lack_of_memory_after_a_success_at_that_length_is_a_new_event() {
        for (reached, at, is_first) in [(29_999, 31, false), (30_000, 29, false), (30_000, 31, true)] {
            let mut backoff = GpuBackoff::default();
            backoff.note_lack_of_memory(30_000, minutes(0));
            backoff.note_success(&model(), reached, minutes(at));
            backoff.note_lack_of_memory(30_000, minutes(32));

            assert_eq!(limits(&backoff, 32).memory.unwrap().lengths[&model()].is_first, is_first);
        }
    }

    #[test]
    fn only_a_length_beyond_the_usual_and_the_answered_ones_is_unproven() {
        let mut backoff = GpuBackoff::default();
        assert_eq!([15_999, 16_000].map(|tokens| backoff.is_unproven(&model(), tokens)), [false, true]);

        backoff.note_success(&model(), 40_000, minutes(0));
        assert_eq!([40_000, 40_001].map(|tokens| backoff.is_unproven(&model(), tokens)), [false, true]);
    }

    #[test]
    fn the_memory_budget_shrinks_to_a_floor_and_returns() {
        let mut backoff = GpuBackoff::default();
        let seen = [0, 1, 2, 3, 33, 200].map(|at| {
            backoff.note_lack_of_memory(30_000, minutes(at));
            let memory = limits(&backoff, at).memory.unwrap();
            (memory.percent, memory.lengths[&model()].is_first)
        });

        assert_eq!(seen, [(75, true), (50, true), (40, true), (40, true), (75, false), (75, true)]);
        assert!(limits(&backoff, 230).is_empty());
    }
}
