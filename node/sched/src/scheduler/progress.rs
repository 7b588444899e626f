//! Estimates a prefill's progress, its remaining time, and its total time at the best speed measured on this machine.

use std::ops::Range;
use std::time::Duration;

use pomona_common::protocol::prefill::PrefillProgress;
use pomona_common::{GenerationEvent, ModelName};

use super::{Scheduler, prefixes};
use crate::sequence::{Phase, SequenceId};

/// Measurements of a running prefill that the engine supplies, because the scheduler does not track them.
#[derive(Debug, Clone, Copy)]
pub struct PrefillSoFar {
    /// Number of prompt tokens that came from a cache.
    pub cached: u32,
    pub elapsed: Duration,
    /// Fraction of the layers that the current, interrupted forward pass has completed. Lets progress advance within a
    /// pass, which can take many seconds for a large model.
    pub share_of_step: f64,
}

impl Scheduler {
    /// Builds the progress event of a sequence that waits for a prefix. Its source's work counts as its own, so that
    /// its first token does not look late.
    pub fn awaited_prefill_event(&self, id: SequenceId, now: Duration) -> Option<GenerationEvent> {
        let sequence = self.sequences.get(&id)?;
        let prefix = prefixes::awaited(self, sequence)?;
        let position = self.sequences[&prefix.source].prefilled()?;
        let elapsed = now.saturating_sub(sequence.arrived);
        self.event_at(&sequence.model, prefix.start..sequence.prompt_len, position, elapsed, now)
    }

    /// Builds the progress event for a sequence's prefill. `None` while the sequence is queued, or while its KV is
    /// being loaded from disk or from another node.
    pub fn prefill_event(
        &self,
        id: SequenceId,
        so_far: PrefillSoFar,
        now: Duration,
    ) -> Option<GenerationEvent> {
        let sequence = self.sequences.get(&id).filter(|sequence| !sequence.is_restoring)?;
        let end = sequence.prompt_len;
        let start = so_far.cached.min(end);

        let row = self.parked.values().flat_map(|step| &step.rows).find(|row| row.id == id);
        let in_step = row.map_or(0, |row| (f64::from(row.len) * so_far.share_of_step) as u32);
        let position = match sequence.phase {
            Phase::Waiting => return None,
            Phase::Prefill { done } => (done + in_step).clamp(start, end),
            Phase::Decode => end,
        };

        self.event_at(&sequence.model, start..end, position, so_far.elapsed, now)
    }

    fn event_at(
        &self,
        model: &ModelName,
        Range { start, end }: Range<u32>,
        position: u32,
        elapsed: Duration,
        now: Duration,
    ) -> Option<GenerationEvent> {
        let chunks = self.chunks.get(model)?;
        // Extrapolate from this prefill's own elapsed time, which already reflects throttling and competing requests,
        // and is available without an earlier speed measurement.
        let work = |from: u32, to: u32| f64::from(to - from) * chunks.cost.relative(from.midpoint(to));
        let left_s = elapsed.as_secs_f64() * work(position, end) / work(start, position);
        let best_s = chunks.meter.best_prefill_s(now).map(|seconds| seconds * work(start, end));
        let milliseconds = |seconds: f64| (seconds * 1e3).round() as u32;
        let left_ms = (position > start).then(|| milliseconds(left_s));
        let progress = PrefillProgress { done: position - start, tokens: end - start, left_ms };
        Some(GenerationEvent::Prefill { progress, best_ms: best_s.map(milliseconds) })
    }
}

#[cfg(test)]
mod tests {
    use pomona_common::{Class, EngineKnobs};

    use super::*;
    use crate::{Caching, Decision, NewSequence, PrefillCost, Step};

    const TOKENS: u32 = 8000;

    /// A simulated machine that prefills in steps of 2,000 tokens, which take twice as long at a context of 8,000.
    struct Machine {
        scheduler: Scheduler,
        now: Duration,
    }

    impl Machine {
        fn new() -> Self {
            let mut knobs = EngineKnobs::default();
            knobs.interactive.prefill_chunk = 2000;
            let (mut scheduler, model) = (Scheduler::new(knobs), "m".parse::<ModelName>().unwrap());
            scheduler.add_model(model.clone(), 1, 100_000);
            scheduler
                .set_prefill_cost(&model, PrefillCost { context_unit: TOKENS, ..PrefillCost::default() });
            Self { scheduler, now: Duration::ZERO }
        }

        fn submit(&mut self, id: SequenceId) {
            let (model, tokens) = ("m".parse().unwrap(), vec![id as u32; TOKENS as usize]);
            let (class, caching) = (Class::Interactive, Caching::default());
            let new = NewSequence {
                id,
                model,
                class,
                is_unmarked: true,
                tokens,
                max_new: 9,
                begun: false,
                claim: Default::default(),
                caching,
            };
            self.scheduler.submit(new, self.now).unwrap();
        }

        fn next_step(&mut self) -> Step {
            self.scheduler.admit(self.now);
            let Decision::Begin(step) = self.scheduler.compose(self.now) else {
                panic!("the prompt stands still");
            };
            step
        }

        /// Prefills a prompt. Returns the progress, and the estimated best-case duration, after each step.
        fn prefill(&mut self, id: SequenceId, ms_per_token: f64) -> Vec<(PrefillProgress, Option<u32>)> {
            self.submit(id);
            let (began, mut seen) = (self.now, Vec::new());
            while seen.last().is_none_or(|(progress, _): &(PrefillProgress, _)| !progress.is_complete()) {
                let step = self.next_step();
                let (start, len) = (f64::from(step.rows[0].start), f64::from(step.rows[0].len));
                let relative = 1.0 + (start + len / 2.0) / f64::from(TOKENS);
                let took = Duration::from_secs_f64(len * relative * ms_per_token / 1e3);
                self.now += took;
                self.scheduler.note_speed(&step, took, 0, self.now);
                self.scheduler.complete(&step, |_| 0);
                seen.push(self.progress(id, self.now - began, 0.0).unwrap());
            }
            self.scheduler.end(id);
            seen
        }

        fn progress(
            &self,
            id: SequenceId,
            elapsed: Duration,
            share_of_step: f64,
        ) -> Option<(PrefillProgress, Option<u32>)> {
            let so_far = PrefillSoFar { cached: 0, elapsed, share_of_step };
            match self.scheduler.prefill_event(id, so_far, self.now)? {
                GenerationEvent::Prefill { progress, best_ms } => Some((progress, best_ms)),
                other => panic!("{other:?}"),
            }
        }
    }

    #[test]
    fn the_time_left_allows_for_the_growing_context() {
        for (progress, _) in Machine::new().prefill(1, 1.0) {
            let done = f64::from(progress.done);
            let elapsed_ms = done * (1.0 + done / f64::from(2 * TOKENS));
            assert!(
                (elapsed_ms + f64::from(progress.left_ms.unwrap()) - 12_000.0).abs() < 5.0,
                "{progress:?}"
            );
        }
    }

    #[test]
    fn a_throttled_machine_keeps_its_best_time() {
        let mut machine = Machine::new();
        for (id, ms_per_token) in [(1, 1.0), (2, 1.5), (3, 1.5)] {
            let (_, best_ms) = machine.prefill(id, ms_per_token).pop().unwrap();
            assert!(best_ms.unwrap().abs_diff(12_000) < 5, "{best_ms:?}");
        }
    }

    #[test]
    fn progress_begins_within_the_first_step() {
        let (mut machine, second) = (Machine::new(), Duration::from_secs(1));
        machine.submit(1);
        assert_eq!(machine.progress(1, second, 0.0), None);

        let step = machine.next_step();
        let quarter = step.rows[0].len / 4;
        machine.scheduler.interrupt(step);
        let nothing = PrefillProgress { done: 0, tokens: TOKENS, left_ms: None };
        assert_eq!(machine.progress(1, second, 0.0), Some((nothing, None)));
        let (progress, _) = machine.progress(1, second, 0.25).unwrap();
        assert!(progress.done == quarter && progress.left_ms.is_some(), "{progress:?}");
    }
}
