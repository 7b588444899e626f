//! Decides what a node avoids after its GPU has failed, and for how long. The cause often passes, as when a display
//! goes to sleep or another program frees its memory, so every limit ends by itself.

use std::collections::BTreeMap;
use std::time::Duration;

use pomona_common::ModelName;
use pomona_common::machine::gpu_limits::{GpuLimits, LengthLimit, MemoryLimit};

/// Time for which a length is refused after its first failure. Each repeat doubles it.
const INITIAL_REFUSAL: Duration = Duration::from_secs(5 * 60);
const MAX_REFUSAL: Duration = Duration::from_secs(8 * 3600);
/// A failure repeats the last one if it comes within this time after the end of the refusal.
const REPEAT_WINDOW: Duration = Duration::from_secs(3600);
/// Shares of the usual memory budget after one, two and more failures.
const MEMORY_PERCENTS: [u32; 3] = [75, 50, 40];
const MEMORY_LIMIT_DURATION: Duration = Duration::from_secs(30 * 60);

#[derive(Debug, Clone, Default)]
pub struct GpuBackoff {
    /// Kept after their ends, so that a repeat is noticed.
    lengths: BTreeMap<ModelName, RefusedLength>,
    /// The position in [`MEMORY_PERCENTS`], and its end.
    memory: Option<(usize, Duration)>,
}

#[derive(Debug, Clone, Copy)]
struct RefusedLength {
    tokens: u32,
    lasts: Duration,
    until: Duration,
}

impl GpuBackoff {
    /// Refuses prompts of this length, at which nothing is left to try.
    pub fn refuse_length(&mut self, model: &ModelName, tokens: u32, now: Duration) {
        self.lengths.retain(|_, refused| now < refused.until + REPEAT_WINDOW);

        let (tokens, lasts) = match self.lengths.get(model) {
            Some(before) if now < before.until => (tokens.min(before.tokens), before.lasts * 2),
            Some(before) => (tokens, before.lasts * 2),
            None => (tokens, INITIAL_REFUSAL),
        };
        let lasts = lasts.min(MAX_REFUSAL);
        self.lengths.insert(model.clone(), RefusedLength { tokens, lasts, until: now + lasts });
    }

    /// Admits a length again that an answer has reached.
    pub fn note_success(&mut self, model: &ModelName, tokens: u32) {
        if let Some(refused) = self.lengths.get_mut(model) {
            refused.tokens = refused.tokens.max(tokens.saturating_add(1));
        }
    }

    /// Makes the memory budget a step smaller.
    pub fn note_lack_of_memory(&mut self, now: Duration) {
        let current = self.memory.filter(|(_, until)| now < *until);
        let step = current.map_or(0, |(step, _)| (step + 1).min(MEMORY_PERCENTS.len() - 1));
        self.memory = Some((step, now + MEMORY_LIMIT_DURATION));
    }

    /// The limits that are in force.
    pub fn limits(&self, now: Duration) -> GpuLimits {
        let left_s = |until: Duration| (now < until).then(|| (until - now).as_secs());
        let lengths = self.lengths.iter().filter_map(|(model, refused)| {
            Some((model.clone(), LengthLimit { tokens: refused.tokens, left_s: left_s(refused.until)? }))
        });
        let memory = self.memory.and_then(|(step, until)| {
            Some(MemoryLimit { percent: MEMORY_PERCENTS[step], left_s: left_s(until)? })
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

    /// The refused length, and the minutes that are left.
    fn refusal(backoff: &GpuBackoff, at: u64) -> Option<(u32, u64)> {
        let limit = backoff.limits(minutes(at)).lengths.remove(&model())?;
        Some((limit.tokens, limit.left_s / 60))
    }

    #[test]
    fn a_refusal_ends_by_itself_and_lasts_twice_as_long_after_a_repeat() {
        let mut backoff = GpuBackoff::default();
        backoff.refuse_length(&model(), 60_000, minutes(0));
        assert_eq!([0, 5].map(|at| refusal(&backoff, at)), [Some((60_000, 5)), None]);

        backoff.refuse_length(&model(), 70_000, minutes(6));
        assert_eq!(refusal(&backoff, 6), Some((70_000, 10)));

        backoff.refuse_length(&model(), 70_000, minutes(600));
        assert_eq!(refusal(&backoff, 600), Some((70_000, 5)), "the last failure is long past");

        for _ in 0..100 {
            backoff.refuse_length(&model(), 80_000, minutes(600));
        }
        assert_eq!(refusal(&backoff, 600), Some((70_000, 480)));
    }

    #[test]
    fn a_length_that_has_succeeded_since_is_not_refused() {
        let mut backoff = GpuBackoff::default();
        backoff.refuse_length(&model(), 60_000, minutes(0));
        for (reached, refused) in [(500, 60_000), (61_000, 61_001)] {
            backoff.note_success(&model(), reached);
            assert_eq!(refusal(&backoff, 0), Some((refused, 5)));
        }
        assert_eq!(backoff.limits(minutes(0)).bounded(&"other".parse().unwrap(), None), None);
    }

    #[test]
    fn the_memory_budget_shrinks_to_a_floor_and_returns() {
        let mut backoff = GpuBackoff::default();
        let percents = [0, 1, 2, 3, 33].map(|at| {
            backoff.note_lack_of_memory(minutes(at));
            backoff.limits(minutes(at)).memory.unwrap().percent
        });
        assert_eq!(percents, [75, 50, 40, 40, 75]);
        assert!(backoff.limits(minutes(63)).is_empty());
    }
}
