//! Pipelined decoding: a GPU computes the next step while the tokens of the last one are read and sent.
//!
//! It has a price. MLX writes to a KV slab in place only when no unfinished operation reads the slab, so the queued step
//! copies the slabs that it writes to.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mlx_rs::Array;
use mlx_rs::error::Exception;
use mlx_rs::transforms::async_eval;
use pomona_common::{Class, ModelName};
use pomona_sched::{RowWork, SequenceId, Step};

use crate::pass::Span;
use crate::worker::Worker;
use crate::worker::steps::{Emitted, Outcome, likeliest};

/// A decode step that was queued before the scheduler asked for it. A sequence has only one greedy next token, so the result
/// stays valid until a step uses it.
#[derive(Debug)]
pub(crate) struct QueuedStep {
    /// Sequence and position of each fed token.
    rows: Vec<(SequenceId, u32)>,
    /// Has the shape `[rows]`.
    tokens: Array,
    /// Start of the device's work on it; `None` when other work came in between.
    started: Option<Duration>,
}

impl QueuedStep {
    fn index(&self, row: &RowWork) -> Option<usize> {
        let is_decode = row.emits && row.len == 1;
        let mut rows = self.rows.iter();
        is_decode
            .then(|| rows.position(|fed| *fed == (row.id, row.start)))
            .flatten()
    }

    /// Whether it computes the next token of this row.
    pub(super) fn has(&self, row: &RowWork) -> bool {
        self.index(row).is_some()
    }

    /// The tokens in the order of a step's rows, still on the device.
    fn tokens_of(&self, step: &Step) -> Result<Array, Exception> {
        let indices = step.rows.iter().filter_map(|row| self.index(row));
        select(&self.tokens, &indices.collect::<Vec<_>>())
    }

    /// Forgets when it started: the step was interrupted.
    pub(super) fn interrupt(&mut self) {
        self.started = None;
    }

    /// Waits until the device is done with it.
    pub(super) fn wait(&self) -> Result<(), Exception> {
        self.tokens.eval()
    }

    /// Waits for the tokens of a step's rows.
    pub(super) fn read(&self, step: &Step) -> Result<BTreeMap<SequenceId, Emitted>, Exception> {
        self.wait()?;
        let tokens = self.tokens.as_slice::<u32>();
        let of_row = |row: &RowWork| Some((row.id, Emitted::greedy(tokens[self.index(row)?])));
        Ok(step.rows.iter().filter_map(of_row).collect())
    }
}

/// Elements of a vector; the vector itself when all are selected in order.
fn select(array: &Array, indices: &[usize]) -> Result<Array, Exception> {
    if indices.iter().copied().eq(0..array.dim(0) as usize) {
        return Ok(array.clone());
    }
    let indices = indices.iter().map(|index| *index as i32);
    let count = indices.len() as i32;
    array.take_axis(Array::from_iter(indices, &[count]), 0)
}

impl Worker {
    /// The queued step, if it has tokens for this one.
    pub(super) fn take_queued(&mut self, step: &Step) -> Option<QueuedStep> {
        let queued = self.queued.get(&step.model)?;
        let is_used = step.rows.iter().any(|row| queued.has(row));
        is_used.then(|| self.queued.remove(&step.model)).flatten()
    }

    /// Drops queued steps with a sequence that was preempted and is admitted again: its new KV row lacks the queued token.
    pub(super) fn drop_queued(&mut self, admitted: &[SequenceId]) {
        self.queued
            .retain(|_, queued| !queued.rows.iter().any(|(id, _)| admitted.contains(id)));
    }

    /// Waits for all queued steps.
    pub(super) fn wait_for_queued(&self) -> Result<(), Exception> {
        self.queued.values().try_for_each(QueuedStep::wait)
    }

    /// Whether the step after this one is to be queued before the tokens of this one are known on the host.
    pub(super) fn queues_next(&self, step: &Step) -> bool {
        let limit = self.backend.queued_copy_bytes;
        let is_greedy = |row: &RowWork| self.sequences[&row.id].is_plain_greedy();
        let is_decode = |row: &RowWork| row.emits && row.len == 1 && is_greedy(row);
        if limit == 0 || !step.rows.iter().all(is_decode) {
            return false;
        }
        // A row that is not in the next step would repeat this one, and a recurrent state would take its token twice.
        let Some(lane) = self.lanes.get(&step.model).filter(|lane| lane.cost.state == 0) else {
            return false;
        };
        let slabs: BTreeSet<u32> = step.rows.iter().map(|row| row.kv_slot.capacity).collect();
        let copied: usize = slabs
            .iter()
            .flat_map(|slab| lane.kv.arrays_of(*slab))
            .map(Array::nbytes)
            .sum();
        // More urgent work waits for the whole queued step, and a throttled machine rests after each.
        let is_short = !step.is_interruptible()
            || self.layers_of_slice(&step.model, step.rows.len()) >= lane.decoder.layer_count();
        let rests = step.class == Class::Batch && self.scheduler.is_throttled();
        copied as u64 <= limit && is_short && !rests
    }

    /// Queues the step after this one; `tokens` are this one's results on the device.
    pub(super) fn queue_next(&mut self, step: &Step, tokens: &Array) -> Result<(), Exception> {
        let should_cache_answer =
            |(_, row): &(usize, &RowWork)| self.scheduler.left(row.id) > 1 && !row.fills_place();
        let rows: Vec<(usize, &RowWork)> = step.rows.iter().enumerate().filter(should_cache_answer).collect();
        let Some(lane) = self.lanes.get_mut(&step.model).filter(|_| !rows.is_empty()) else {
            return Ok(());
        };
        let tokens = select(tokens, &rows.iter().map(|(i, _)| *i).collect::<Vec<_>>())?;
        let span = |(_, row): &(usize, &RowWork)| Span {
            capacity: row.kv_slot.capacity,
            row: row.kv_slot.row,
            start: row.start + 1,
            len: 1,
            padded_len: 1,
            wants_logits: true,
        };
        let mut pass = lane
            .decoder
            .begin_with(rows.iter().map(span).collect(), &tokens)?;
        let layers = lane.decoder.layers_left(&pass);
        lane.decoder.advance(&mut pass, &mut lane.kv, layers)?;
        let Some(logits) = lane.decoder.logits(&pass)? else {
            return Ok(());
        };
        let tokens = likeliest(&logits)?;
        let slabs = pass.capacities();
        let written = slabs.iter().flat_map(|slab| lane.kv.arrays_of(*slab));
        async_eval(written.chain([&tokens]))?;
        let queued = QueuedStep {
            rows: rows.iter().map(|(_, row)| (row.id, row.start + 1)).collect(),
            tokens,
            started: None,
        };
        self.queued.insert(step.model.clone(), queued);
        Ok(())
    }

    /// Ends a step whose tokens were all queued.
    pub(super) fn finish_queued(
        &mut self,
        step: &Step,
        queued: Option<QueuedStep>,
    ) -> Result<Outcome, Exception> {
        let queued = queued.ok_or_else(|| Exception::custom("a step without rows"))?;
        let tokens = queued.tokens_of(step)?;
        if self.queues_next(step) {
            self.queue_next(step, &tokens)?;
        }
        let emitted = queued.read(step)?;
        let took = queued.started.map(|started| self.now() - started);
        self.start_queued(Some(&step.model));
        Ok(Outcome::Done {
            emitted,
            computed: took.unwrap_or_default(),
            is_whole: took.is_some(),
        })
    }

    /// Notes that the device now works on the queued step of this model, or on none. With other steps in its queue it is not
    /// known when it starts.
    pub(super) fn start_queued(&mut self, model: Option<&ModelName>) {
        let now = self.now();
        let is_alone = self.queued.len() == 1;
        for (name, queued) in &mut self.queued {
            queued.started = (is_alone && Some(name) == model).then_some(now);
        }
    }
}
