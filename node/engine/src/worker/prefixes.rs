//! Prefix caching: saves the KV of beginnings that prompts share, and of ended answers.

use mlx_rs::error::Exception;
use pomona_common::ModelName;
use pomona_sched::{PrefixScope, RowWork, SequenceId, should_cache_answer};

use crate::worker::steps::lost_rows;
use crate::worker::{Disconnected, Worker};

impl Worker {
    /// Restores cached prefixes into the rows of newly admitted sequences.
    pub(super) fn use_prefixes(&mut self, admitted: &[SequenceId]) -> Result<(), Exception> {
        let now = self.now();
        let budget = self.scheduler.prefix_budget();
        for id in admitted {
            let (Some(sequence), Some(kv_slot)) = (self.sequences.get_mut(id), self.scheduler.kv_slot(*id))
            else {
                continue;
            };
            let Some(lane) = self.lanes.get_mut(&kv_slot.model) else {
                continue;
            };
            sequence.prefill_started.get_or_insert(now);
            lane.kv.clear(kv_slot.capacity, kv_slot.row)?;
            if sequence.is_scored() {
                sequence.admitted_before = true;
                continue;
            }
            let mut found = 0;
            let kept = self
                .prefixes
                .find(PrefixScope::of(&sequence.generation), &sequence.known(), now);
            if let Some((len, saved)) = kept {
                lane.kv.restore(kv_slot.capacity, kv_slot.row, saved, len)?;
                self.scheduler.skip_prefix(*id, len);
                // More than the prompt, where an answer goes on that was begun here.
                found = len.min(sequence.generation.prompt.len() as u32);
            }
            if !sequence.admitted_before {
                sequence.cached = found;
                let prompt = &sequence.generation.prompt;
                let shared =
                    self.prefixes
                        .remember(PrefixScope::of(&sequence.generation), prompt, found, budget);
                sequence.keep = shared.into_iter().collect();
                if lane.cost.is_of_one_length() {
                    let next = lane.cost.snapshot_for_next_turn(
                        prompt.len() as u32,
                        found,
                        sequence.generation.max_tokens,
                    );
                    sequence.keep.extend(next);
                    self.scheduler.cut_at(*id, sequence.keep.clone());
                }
                sequence.admitted_before = true;
            }
        }
        Ok(())
    }

    /// Keeps the shared beginning of a prompt as soon as it is in the cache.
    pub(super) fn keep_prefix(&mut self, row: &RowWork) -> Result<(), Disconnected> {
        let Some(sequence) = self.sequences.get_mut(&row.id) else {
            return Ok(());
        };
        let end = row.start + row.len;
        let read: Vec<u32> = sequence.keep.extract_if(.., |keep| *keep <= end).collect();
        let is_exact = self.is_of_one_length(&row.kv_slot.model);
        let mut kept = read.into_iter().filter(|keep| !is_exact || *keep == end);
        kept.try_for_each(|keep| self.keep(row.id, keep))
    }

    fn is_of_one_length(&self, model: &ModelName) -> bool {
        let lane = self.lanes.get(model);
        lane.is_some_and(|lane| lane.cost.is_of_one_length())
    }

    /// Caches the KV of an answer that ends, if a later prompt may continue it. It may be complete, or no longer
    /// wanted: its text had a stop string, its client left.
    pub(super) fn keep_answer(&mut self, id: SequenceId) -> Result<(), Disconnected> {
        match self.sequences.get(&id) {
            // Some layers may have read on, and a state cannot be rolled back.
            Some(sequence)
                if self.scheduler.is_parked(id) && self.is_of_one_length(&sequence.generation.model) =>
            {
                Ok(())
            }
            Some(sequence)
                if should_cache_answer(sequence.generation.class, sequence.cached)
                    && !sequence.is_canary() =>
            {
                self.keep(id, self.scheduler.cached(id))
            }
            _ => Ok(()),
        }
    }

    /// Keeps the first `len` tokens of a sequence.
    pub(super) fn keep(&mut self, id: SequenceId, len: u32) -> Result<(), Disconnected> {
        let now = self.now();
        let Some(sequence) = self.sequences.get(&id) else {
            return Ok(());
        };
        let tokens = sequence.span(0, len);
        let with_it = self
            .prefixes
            .bytes_with(PrefixScope::of(&sequence.generation), &tokens);
        let is_tight = with_it.is_some_and(|bytes| self.scheduler.make_room_for_prefixes(bytes));
        // Until pending moves are done, rows are not where the scheduler says.
        let gives_back = self.apply_kv_ops().map_err(|error| lost_rows(&error))?;
        if is_tight && gives_back {
            // Otherwise MLX keeps the freed memory for arrays of the same size.
            let _ = mlx_rs::memory::clear_cache();
        }
        let budget = self.scheduler.prefix_budget();
        let (Some(sequence), Some(kv_slot)) = (self.sequences.get(&id), self.scheduler.kv_slot(id)) else {
            return Ok(());
        };
        if let Some(lane) = self.lanes.get_mut(&kv_slot.model) {
            let save = || lane.kv.save(kv_slot.capacity, kv_slot.row, len).ok();
            self.prefixes
                .keep(PrefixScope::of(&sequence.generation), &tokens, budget, now, save);
            self.scheduler.set_prefix_bytes(self.prefixes.bytes());
        }
        Ok(())
    }

    /// Evicts prefixes until the rest fits `budget` bytes.
    pub(super) fn trim_prefixes(&mut self, budget: u64) {
        self.prefixes.trim(budget);
        self.scheduler.set_prefix_bytes(self.prefixes.bytes());
    }
}
