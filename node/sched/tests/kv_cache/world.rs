//! A scheduler with one model, on symbolic memory.

use std::collections::BTreeMap;
use std::time::Duration;

use pomona_common::{Class, EngineKnobs, ModelName};
use pomona_sched::{Caching, Decision, NewSequence, Refusal, RowCost, Scheduler, SequenceId, Step};

use super::memory::Memory;

/// The token of every answer.
pub(crate) const ANSWER: u32 = 7;

pub(crate) struct World {
    pub(crate) scheduler: Scheduler,
    pub(crate) memory: Memory,
    pub(crate) model: ModelName,
    pub(crate) now: Duration,
    /// Known tokens of the sequences that have not ended.
    pub(crate) running: BTreeMap<SequenceId, Vec<u32>>,
    /// Tokens from the cache when each sequence first got a slot.
    pub(crate) cached: BTreeMap<SequenceId, u32>,
    pub(crate) prefilled: u64,
    /// Whether the next sequences are unmarked.
    pub(crate) is_unmarked: bool,
    pub(crate) last_step: Option<Step>,
    last_id: SequenceId,
}

impl World {
    pub(crate) fn new(cost: RowCost, budget: u64) -> Self {
        let mut knobs = EngineKnobs { kv_budget_bytes: budget, ..EngineKnobs::default() };
        (knobs.interactive.prefill_chunk, knobs.batch.prefill_chunk) = (2048, 1024);
        let (mut scheduler, model) = (Scheduler::new(knobs), "m".parse::<ModelName>().unwrap());
        scheduler.add_model(model.clone(), cost, 262_144);
        Self {
            scheduler,
            memory: Memory::new(cost),
            model,
            now: Duration::ZERO,
            running: BTreeMap::new(),
            cached: BTreeMap::new(),
            prefilled: 0,
            is_unmarked: false,
            last_step: None,
            last_id: 0,
        }
    }

    pub(crate) fn submit(
        &mut self,
        class: Class,
        tokens: &[u32],
        boundaries: &[u32],
        max_new: u32,
    ) -> Result<SequenceId, Refusal> {
        self.submit_with(class, tokens, max_new, |new| new.caching.boundaries = boundaries.to_vec())
    }

    pub(crate) fn submit_with(
        &mut self,
        class: Class,
        tokens: &[u32],
        max_new: u32,
        change: impl FnOnce(&mut NewSequence),
    ) -> Result<SequenceId, Refusal> {
        self.last_id += 1;
        let mut new = NewSequence {
            id: self.last_id,
            model: self.model.clone(),
            class,
            tokens: tokens.to_vec(),
            max_new,
            is_unmarked: self.is_unmarked,
            begun: false,
            claim: Default::default(),
            caching: Caching::default(),
        };
        change(&mut new);
        self.scheduler.submit(new, self.now)?;
        self.running.insert(self.last_id, tokens.to_vec());
        Ok(self.last_id)
    }

    pub(crate) fn end(&mut self, id: SequenceId) {
        self.scheduler.end(id);
        self.running.remove(&id);
    }

    /// Runs a step, or a part of it if it `is_interrupted` and allows that.
    pub(crate) fn step(&mut self, is_interrupted: bool) {
        self.now += Duration::from_millis(60);
        for admission in self.scheduler.admit(self.now) {
            self.cached.entry(admission.id).or_insert(admission.cached);
        }
        for id in self.scheduler.take_displaced() {
            self.running.remove(&id);
        }
        for (_, op) in self.scheduler.kv_ops() {
            self.memory.apply(op);
            assert!(
                self.memory.bytes() <= self.scheduler.knobs().kv_budget_bytes,
                "{op:?} exceeds the budget"
            );
        }
        assert_eq!(self.memory.bytes(), self.scheduler.kv_allocated());
        let (Decision::Begin(step) | Decision::Resume(step)) = self.scheduler.compose(self.now) else {
            return;
        };
        self.last_step = Some(step.clone());
        let is_interrupted = is_interrupted && step.is_interruptible();
        for row in &step.rows {
            self.memory.compute(row, &self.running[&row.id], !is_interrupted);
        }
        if is_interrupted {
            return self.scheduler.interrupt(step);
        }
        self.prefilled += u64::from(step.prefill());
        self.scheduler.complete(&step, |_| ANSWER);
        for row in step.rows.iter().filter(|row| row.emits) {
            self.running.get_mut(&row.id).unwrap().push(ANSWER);
            if self.scheduler.left(row.id) == 0 {
                self.end(row.id);
            }
        }
    }

    /// Runs until a sequence has ended, and returns the number of steps.
    pub(crate) fn finish(&mut self, id: SequenceId) -> u32 {
        for steps in 0..20_000 {
            if !self.running.contains_key(&id) {
                return steps;
            }
            self.step(false);
        }
        panic!("sequence {id} does not end");
    }

    pub(crate) fn finish_all(&mut self) {
        while let Some(id) = self.running.keys().next() {
            self.finish(*id);
        }
    }

    pub(crate) fn run(&mut self, steps: u32) {
        (0..steps).for_each(|_| self.step(false));
    }

    pub(crate) fn running_in(&self, class: Class) -> u32 {
        self.scheduler.sequence_counts(Some(class), None).running
    }

    /// Answers an interactive prompt, and returns its cached tokens.
    pub(crate) fn ask(&mut self, tokens: &[u32], boundaries: &[u32], max_new: u32) -> u32 {
        let id = self.submit(Class::Interactive, tokens, boundaries, max_new).unwrap();
        self.finish(id);
        self.cached[&id]
    }
}
