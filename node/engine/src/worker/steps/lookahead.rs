//! Pipelined decoding: a GPU computes the next step while the tokens of the last one are read and sent.
//!
//! MLX writes to a KV slab in place only when no unfinished operation reads it. So a step is queued in two halves of its
//! layers, each when the same half of the step before has finished: the device stays busy, and no KV is copied.

use std::time::Instant;

use mlx_rs::Array;
use mlx_rs::error::Exception;
use pomona_common::ModelName;
use pomona_sched::{RowWork, Scheduler, SequenceId, Step};

use crate::checks::finite::FiniteCheck;
use crate::pass::Span;
use crate::runtime::backend::Backend;
use crate::runtime::{ops, timeline};
use crate::sampler::device;
use crate::worker::failure::StepError;
use crate::worker::lane::Lane;
use crate::worker::sampling;
use crate::worker::sequences::Sequences;

/// A decode step that was queued before the scheduler asked for it. A token depends on seed and position only, so its
/// results stay valid until a step uses them. It has changed the rows' states, and is never repeated.
#[derive(Debug)]
pub(super) struct QueuedStep {
    pub(super) model: ModelName,
    pub(super) ids: Vec<SequenceId>,
    /// Activations after the first half of the layers.
    pub(super) halfway: Array,
    /// The next token of each sequence, `[rows]`.
    pub(super) tokens: Array,
    check: FiniteCheck,
    /// When it was queued; `None` when the engine has rested since.
    pub(super) started: Option<Instant>,
}

impl QueuedStep {
    /// Queues the step after `step` for the rows that go on, if the device can draw their tokens. `tokens` are the results
    /// of `step`, and `halfway` its activations if the device may still be computing them.
    pub(super) fn after(
        step: &Step,
        tokens: &Array,
        halfway: Option<&Array>,
        lane: &mut Lane,
        sequences: &mut Sequences,
        scheduler: &Scheduler,
        backend: &Backend,
    ) -> Result<Option<Self>, Exception> {
        let (indices, rows): (Vec<usize>, Vec<&RowWork>) = step
            .rows
            .iter()
            .enumerate()
            .filter(|(_, row)| scheduler.left(row.id) > 1 && !row.fills_place())
            .unzip();
        let Some(draws) = sampling::draws(&rows, 1, sequences, backend).filter(|draws| !draws.is_empty())
        else {
            return Ok(None);
        };
        let spans = rows.iter().map(|row| Span {
            slot: row.kv_slot,
            start: row.start + 1,
            origin: 0,
            rope_lag: sequences[row.id].images.layout.rope_lag(row.start + 1),
            len: 1,
            padded_len: 1,
            wants_logits: true,
        });
        let decoder = &lane.decoder;
        let kv = &mut lane.kv;
        let fed = select(tokens, &indices)?;
        let mut pass = decoder.begin_with(spans.collect(), &fed)?;
        if let Some(halfway) = halfway {
            timeline::wait([halfway])?;
        }
        let half = decoder.layer_count() / 2;
        decoder.advance(&mut pass, kv, half)?;
        let halfway = pass.x().clone();
        timeline::submit(pass.written_in(kv, 0..half).chain([&halfway]))?;
        timeline::wait([tokens])?;
        decoder.advance(&mut pass, kv, decoder.layer_count())?;
        let Some(logits) = decoder.logits(&pass)? else {
            return Ok(None);
        };
        let unread = |index: usize| ops::slice(&fed, &[index as i32], &[index as i32 + 1]).map(Some);
        let penalized = sampling::penalize(&logits, &rows, unread, sequences)?;
        let tokens = device::sample(&penalized, &draws, &decoder.backend)?;
        let check = FiniteCheck::new(&pass, Some(&logits), false)?;
        timeline::submit(pass.written_in(kv, half..usize::MAX).chain([&tokens]).chain(check.arrays()))?;
        Ok(Some(Self {
            model: step.model.clone(),
            ids: rows.iter().map(|row| row.id).collect(),
            halfway,
            tokens,
            check,
            started: Some(timeline::now()),
        }))
    }

    pub(super) fn index_of(&self, id: SequenceId) -> Option<usize> {
        self.ids.iter().position(|other| *other == id)
    }

    /// Waits for its tokens.
    pub(super) fn read(&self) -> Result<&[u32], StepError> {
        timeline::wait(self.check.arrays().chain([&self.tokens]))?;
        self.check.result(&self.ids)?;
        Ok(self.tokens.as_slice::<u32>())
    }
}

/// Elements of a vector; the vector itself when all are selected in order.
pub(super) fn select(array: &Array, indices: &[usize]) -> Result<Array, Exception> {
    if indices.iter().copied().eq(0..array.dim(0) as usize) {
        return Ok(array.clone());
    }
    let indices = indices.iter().map(|index| *index as i32);
    let count = indices.len() as i32;
    array.take_axis(Array::from_iter(indices, &[count]), 0)
}

#[cfg(test)]
mod tests {
    use pomona_common::protocol::engine::ModelOptions;
    use pomona_common::{Request, Sampling};

    use super::*;
    use crate::runtime::device::is_computed;
    use crate::runtime::emulation::Emulation;
    use crate::runtime::timeline::simulated;
    use crate::worker::harness::{ALPHABET, Engine, kv_addresses, request, with_long_context};

    #[test]
    fn steps_with_penalties_stay_queued_and_write_their_kv_in_place() {
        simulated::start();
        let model = with_long_context("plain");
        let mut engine = Engine::on(Backend::emulated(Emulation::default()), false);
        engine.load(model.path(), ModelOptions::default()).unwrap();
        let sampling = Sampling { repetition_penalty: 1.05, presence_penalty: 0.5, ..Sampling::default() };
        let id = engine.start(Request { max_tokens: 20, ..request(&ALPHABET, sampling) });
        engine.work_until(|worker| worker.steps.queued.is_some());

        let first = kv_addresses(&engine.worker, id).unwrap();
        engine.work_until(|worker| {
            assert!(worker.steps.queued.is_some());
            assert_eq!(kv_addresses(worker, id).as_ref(), Some(&first));
            worker.sequences[id].answer.len() == 15
        });
    }

    #[test]
    fn stopping_waits_for_queued_work() {
        let model = with_long_context("plain");
        let mut engine = Engine::new(model.path(), false, true);
        engine.start(request(&ALPHABET, Sampling::greedy()));
        engine.work_until(|worker| worker.steps.queued.is_some());
        // A tiny model's step would often end in time by chance.
        let matrix = Array::ones::<f32>(&[1024, 1024]).unwrap();
        let product = (0..4).fold(matrix.clone(), |product, _| product.matmul(&matrix).unwrap());
        timeline::submit([&product]).unwrap();
        drop(engine);
        assert!(is_computed(&product));
    }
}
