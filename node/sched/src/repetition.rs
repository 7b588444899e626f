//! Detects generated output that is stuck repeating one exact cycle.
//!
//! The output loops with a cycle of `n` tokens when each of its last [`LOOP_TOKENS`] equals the token `n` before it.
//! The test depends only on the tokens, so speculation and failover to another node do not change where the output is
//! stopped.

use pomona_common::limits::{LOOP_CYCLE_TOKENS, LOOP_TOKENS};

/// Detects loops in one sequence's output. Each new token is compared, in one vectorised pass, with the preceding
/// [`LOOP_CYCLE_TOKENS`] tokens.
#[derive(Debug, Clone)]
pub struct LoopGuard {
    threshold: usize,
    /// For each cycle length, the longest first: how many consecutive tokens have equalled the token one cycle earlier.
    runs: Vec<u32>,
    /// Number of output tokens that `runs` covers.
    seen: usize,
}

impl Default for LoopGuard {
    fn default() -> Self {
        Self::new(LOOP_TOKENS, LOOP_CYCLE_TOKENS)
    }
}

impl LoopGuard {
    fn new(threshold: usize, max_cycle: usize) -> Self {
        Self { threshold, runs: vec![0; max_cycle], seen: 0 }
    }

    /// Returns the length of the shortest cycle that the generated output `answer` is repeating, if any. Each call must
    /// pass the same output as before, with any new tokens appended.
    pub fn cycle(&mut self, answer: &[u32]) -> Option<u32> {
        let max_cycle = self.runs.len();
        // Only the last `threshold` tokens matter, so the earlier output of a resumed sequence is skipped.
        let first = self.seen.max(answer.len().saturating_sub(self.threshold));
        for (position, token) in answer.iter().enumerate().skip(first) {
            let earlier = &answer[position.saturating_sub(max_cycle)..position];
            for (run, other) in self.runs[max_cycle - earlier.len()..].iter_mut().zip(earlier) {
                *run = if other == token { *run + 1 } else { 0 };
            }
        }
        self.seen = answer.len();
        let index = self.runs.iter().rposition(|run| *run as usize >= self.threshold)?;
        Some((max_cycle - index) as u32)
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn naive(answer: &[u32], threshold: usize, max_cycle: usize) -> Option<u32> {
        let len = answer.len();
        let repeats = |cycle: &usize| {
            len >= threshold + cycle && (len - threshold..len).all(|at| answer[at] == answer[at - cycle])
        };
        (1..=max_cycle).find(repeats).map(|cycle| cycle as u32)
    }

    /// The output length and the cycle length at which a loop is first detected.
    fn first_loop(answer: &[u32]) -> Option<(usize, u32)> {
        let mut guard = LoopGuard::default();
        (1..=answer.len()).find_map(|len| Some((len, guard.cycle(&answer[..len])?)))
    }

    #[test]
    fn cycles_up_to_the_bound_end_after_2048_repeated_tokens() {
        for cycle in [1, 4, 700, 1024, 1025] {
            let answer: Vec<u32> = (5000..5100).chain((0..cycle).cycle().take(5000)).collect();
            let expected = (cycle <= 1024).then_some((100 + cycle as usize + 2048, cycle));
            assert_eq!(first_loop(&answer), expected);
        }
    }

    #[test]
    fn a_table_with_a_counter_is_no_loop() {
        let rows = (0..50).flat_map(|row| std::iter::repeat_n(0, 99).chain([1 + row]));
        assert_eq!(first_loop(&rows.collect::<Vec<u32>>()), None);
    }

    proptest! {
        #[test]
        fn verdicts_match_the_definition_however_the_answer_grows(
            parts in vec((vec(0..3u32, 1..9), 1..40usize), 1..6),
            strides in vec(prop_oneof![Just(1usize), 0..30usize], 1..120),
            threshold in 1..16usize,
            max_cycle in 1..8usize,
        ) {
            let repeated = parts.iter().flat_map(|(cycle, len)| cycle.iter().copied().cycle().take(*len));
            let answer: Vec<u32> = repeated.collect();
            let (mut guard, mut len) = (LoopGuard::new(threshold, max_cycle), 0);
            for stride in strides {
                len = answer.len().min(len + stride);
                prop_assert_eq!(guard.cycle(&answer[..len]), naive(&answer[..len], threshold, max_cycle));
            }
        }
    }
}
