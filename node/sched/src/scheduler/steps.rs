//! Follows a composed step until it completes, also through interruptions.

use super::{Scheduler, admission};
use crate::sequence::{Phase, Sequence, SequenceId};
use crate::step::Step;
use crate::tier::Tier;

impl Scheduler {
    /// Records a completed step. `emitted` gives the new token of each sequence that produced one. A sequence whose KV
    /// row is now full is requeued for a larger row.
    pub fn complete(&mut self, step: &Step, emitted: impl Fn(SequenceId) -> u32) {
        self.note_passed(step);
        for work in &step.rows {
            let Some(sequence) = self.sequences.get_mut(&work.id) else {
                continue;
            };
            let Some(row) = sequence.row else {
                continue;
            };
            let done = work.start + work.len;
            // In pipeline-parallel prefill, a stage computes only some layers, so its KV cannot serve as a cached
            // prefix.
            if sequence.stage.is_none() {
                self.cache.advance(row, &sequence.tokens[..done as usize]);
            }
            sequence.is_ahead = false;
            if work.emits {
                let was_prompt = sequence.phase != Phase::Decode;
                sequence.phase = Phase::Decode;
                sequence.tokens.push(emitted(work.id));
                sequence.left = sequence.left.saturating_sub(1);
                sequence.caching.computes_whole_prompt = false;
                if work.fills_place() && sequence.left > 0 {
                    admission::readmit(self, work.id, true);
                } else if was_prompt && sequence.left > 0 {
                    self.cache.begin_decoding(row, self.now);
                }
            } else {
                sequence.phase = Phase::Prefill { done };
                if let Some(cut) = sequence.cuts.iter().find(|cut| cut.position == done) {
                    self.cache.save_checkpoint(row, *cut, self.now);
                }
            }
        }
    }

    /// Adds the step's prefill tokens to `passed` of each long prompt that was left out of the step. A higher `passed`
    /// raises the prompt's priority, which prevents starvation.
    fn note_passed(&mut self, step: &Step) {
        if !step.tier.has_long_prompts() {
            return;
        }
        let overtaken = self.sitting_out(step).filter(|(_, sequence)| self.tier(sequence) == step.tier);
        let passed: Vec<SequenceId> = overtaken.map(|(id, _)| *id).collect();
        for id in passed {
            if let Some(sequence) = self.sequences.get_mut(&id) {
                sequence.passed = sequence.passed.saturating_add(step.prefill());
            }
        }
    }

    /// Whether a sequence that is more urgent than this step is running or waiting.
    pub fn should_yield(&self, step: &Step) -> bool {
        let mut sequences = self.sequences.values();
        sequences.any(|sequence| self.tier(sequence) < step.tier)
    }

    /// Suspends a step between two time slices, so that more urgent work can run. A later `compose` returns the step in
    /// [`Decision::Resume`](super::Decision::Resume): the very next one, if no other work is due.
    pub fn interrupt(&mut self, step: Step) {
        assert!(step.is_interruptible(), "steps of the most urgent tier run in one go");
        self.parked.insert(step.tier, step);
    }

    /// Whether this tier has an interrupted step that still has sequences.
    pub fn is_interrupted(&self, tier: Tier) -> bool {
        self.parked.contains_key(&tier)
    }

    pub(crate) fn unpark(&mut self, tier: Tier) -> Option<Step> {
        let mut step = self.parked.remove(&tier)?;
        // The sequences' KV may have moved while other steps ran.
        for row in &mut step.rows {
            if let Some(kv_slot) = self.kv_slot(row.id) {
                row.kv_slot = kv_slot;
            }
        }
        step.paused = self.sitting_out(&step).map(|(id, _)| *id).collect();
        Some(step)
    }

    /// The running sequences that use the step's model but are not part of the step.
    pub(super) fn sitting_out(&self, step: &Step) -> impl Iterator<Item = (&SequenceId, &Sequence)> {
        self.running().filter(|(id, sequence)| sequence.model == step.model && !step.has_row_of(**id))
    }

    /// Whether a sequence is in an interrupted step. If so, only some layers have written the KV of that step's tokens.
    pub fn is_parked(&self, id: SequenceId) -> bool {
        self.parked.values().any(|step| step.has_row_of(id))
    }
}
