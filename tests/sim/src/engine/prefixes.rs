//! Prefix cache, as in the product's engine, without the KV data.

use std::collections::BTreeMap;
use std::time::Duration;

use pomona_common::{ModelName, ModelRecord};
use pomona_sched::{PrefixScope, RowCost, RowWork, SequenceId, should_cache_answer};

use super::Engine;
use crate::models::row_cost;

impl Engine {
    pub(super) fn use_prefixes(&mut self, admitted: &[SequenceId]) {
        let now = Duration::from_micros(self.now);
        for id in admitted {
            let Some(sequence) = self.sequences.get_mut(id) else {
                continue;
            };
            let known = sequence.known(sequence.generation.prompt.len() as u32 + sequence.emitted);
            let found = self
                .prefixes
                .find(PrefixScope::of(&sequence.generation), &known, now);
            let found = found.map_or(0, |(len, ())| len);
            self.scheduler.skip_prefix(*id, found);
            self.copies
                .restore(found, cost_of(&self.models, &sequence.generation.model));
            self.cached[sequence.generation.class] += u64::from(found);
            sequence.started.get_or_insert(self.now);
            if sequence.cached.is_none() {
                let budget = self.scheduler.prefix_budget();
                let prompt = &sequence.generation.prompt;
                let shared =
                    self.prefixes
                        .remember(PrefixScope::of(&sequence.generation), prompt, found, budget);
                sequence.keep = shared.into_iter().collect();
                let cost = cost_of(&self.models, &sequence.generation.model);
                if cost.is_of_one_length() {
                    let max_tokens = sequence.generation.max_tokens;
                    sequence
                        .keep
                        .extend(cost.snapshot_for_next_turn(prompt.len() as u32, found, max_tokens));
                    self.scheduler.cut_at(*id, sequence.keep.clone());
                }
                sequence.cached = Some(found.min(sequence.generation.prompt.len() as u32));
            }
        }
    }

    pub(super) fn keep_prefix(&mut self, row: &RowWork) {
        let Some(sequence) = self.sequences.get_mut(&row.id) else {
            return;
        };
        let reached: Vec<u32> = sequence
            .keep
            .extract_if(.., |keep| row.start + row.len >= *keep)
            .collect();
        for keep in reached {
            self.keep(row.id, keep);
        }
    }

    pub(super) fn keep_answer(&mut self, id: SequenceId) {
        if let Some(sequence) = self.sequences.get(&id)
            && should_cache_answer(sequence.generation.class, sequence.cached.unwrap_or(0))
        {
            self.keep(id, self.scheduler.cached(id));
        }
    }

    fn keep(&mut self, id: SequenceId, len: u32) {
        let Some(sequence) = self.sequences.get(&id) else {
            return;
        };
        let tokens = sequence.known(len);
        if let Some(bytes) = self
            .prefixes
            .bytes_with(PrefixScope::of(&sequence.generation), &tokens)
        {
            self.scheduler.make_room_for_prefixes(bytes);
        }
        self.follow_kv_ops();
        let Some(sequence) = self.sequences.get(&id) else {
            return;
        };
        let (now, budget) = (Duration::from_micros(self.now), self.scheduler.prefix_budget());
        let save = || {
            self.copies
                .save(len, cost_of(&self.models, &sequence.generation.model));
            Some(())
        };
        self.prefixes
            .keep(PrefixScope::of(&sequence.generation), &tokens, budget, now, save);
        self.scheduler.set_prefix_bytes(self.prefixes.bytes());
    }

    /// Applies the scheduler's KV operations; returns whether there were any.
    pub(super) fn follow_kv_ops(&mut self) -> bool {
        let ops = self.scheduler.kv_ops();
        self.copies.follow(&ops, |model| cost_of(&self.models, model));
        !ops.is_empty()
    }

    /// Trims the prefix cache to so many bytes.
    pub(super) fn trim_prefixes(&mut self, budget: u64) {
        self.prefixes.trim(budget);
        self.scheduler.set_prefix_bytes(self.prefixes.bytes());
    }
}

fn cost_of(models: &BTreeMap<ModelName, ModelRecord>, model: &ModelName) -> RowCost {
    models.get(model).map_or(0.into(), row_cost)
}
