//! The tokens of a finished pass. Each position is sampled as usual and drafts are accepted while they equal the
//! samples, so speculation changes no answer.

#[cfg(test)]
mod tests;

use std::borrow::Cow;

use mlx_rs::Array;
use mlx_rs::error::Exception;
use pomona_sched::RowWork;

use super::lane::unconstrained;
use crate::runtime::backend::Backend;
use crate::runtime::ops;
use crate::sampler;
use crate::sampler::device::{self, Draw};
use crate::worker::running::{Output, Outputs, Sampled};
use crate::worker::sequence::Sequence;
use crate::worker::sequences::Sequences;

/// The tokens that the device has drawn in a pass.
#[derive(Debug)]
pub(crate) struct Drawn {
    pub(crate) tokens: Array,
    /// The positions of the logits that they belong to, in ascending order.
    positions: Vec<u32>,
    /// Whether no position is left to the host.
    pub(crate) is_complete: bool,
}

impl Drawn {
    /// Draws from the `[positions, vocab]` logits of those rows that do not need the host; `None` without any.
    pub(crate) fn of(
        logits: &Array,
        rows: &[&RowWork],
        sequences: &Sequences,
        engine_backend: &Backend,
        model_backend: &Backend,
    ) -> Result<Option<Self>, Exception> {
        let (mut positions, mut all_draws, mut first) = (Vec::new(), Vec::new(), 0);
        for row in rows {
            let end = first + 1 + row.drafts.len() as u32;
            if let Some(draws) = draws(&[row], 0, sequences, engine_backend) {
                positions.extend(first..end);
                all_draws.extend(draws);
            }
            first = end;
        }
        if positions.is_empty() {
            return Ok(None);
        }

        let is_complete = positions.len() == first as usize;
        let logits = if is_complete {
            logits.clone()
        } else {
            logits.take_axis(Array::from_slice(&positions, &[positions.len() as i32]), 0)?
        };
        let tokens = device::sample(&logits, &all_draws, model_backend)?;
        Ok(Some(Self { tokens, positions, is_complete }))
    }

    fn token_at(&self, position: usize) -> Option<u32> {
        let index = self.positions.binary_search(&(position as u32)).ok()?;
        Some(self.tokens.as_slice::<u32>()[index])
    }
}

/// How the device draws the tokens of these rows and those after their drafts, `ahead` positions later; `None` if one of
/// them needs the host.
pub(crate) fn draws(
    rows: &[&RowWork],
    ahead: u32,
    sequences: &Sequences,
    backend: &Backend,
) -> Option<Vec<Draw>> {
    let mut draws = Vec::new();
    for row in rows {
        let sequence = &sequences[row.id];
        let sampling = &sequence.request.sampling;
        let needs_logits = sequence.constraint.is_some() || sampling.top_logprobs.is_some();
        if needs_logits || !backend.draws_on_device(sampling) {
            return None;
        }
        let first = sequence.answer.len() as u32 + ahead;
        for position in first..=first + row.drafts.len() as u32 {
            draws.push(Draw::new(sampling, position));
        }
    }
    Some(draws)
}

/// The logits `[positions, vocab]` of these rows with their biases and penalties. `pending` gives the tokens of the row at
/// an index that follow its answer: its drafts, or the token of a step that is not read yet.
pub(crate) fn penalize(
    logits: &Array,
    rows: &[&RowWork],
    pending: impl Fn(usize) -> Result<Option<Array>, Exception>,
    sequences: &mut Sequences,
) -> Result<Array, Exception> {
    if !rows.iter().any(|row| sequences[row.id].request.sampling.changes_logits()) {
        return Ok(logits.clone());
    }

    let (vocab, mut first) = (logits.dim(1), 0);
    let mut by_row = Vec::with_capacity(rows.len());
    for (index, row) in rows.iter().enumerate() {
        let end = first + 1 + row.drafts.len() as i32;
        let own = ops::slice(logits, &[first, 0], &[end, vocab])?;
        let penalties = sequences.get_mut(row.id).map(|sequence| sequence.penalties(vocab as u32));
        by_row.push(match penalties.transpose()?.flatten() {
            Some(penalties) => penalties.apply(&own, pending(index)?.as_ref())?,
            None => own,
        });
        first = end;
    }
    ops::joined(&by_row, 0)
}

/// The tokens of these rows: those that the device has drawn, or else chosen on the host from `[positions, vocab]` logits.
/// A row has one position, and one more for each draft.
pub(crate) fn sample(
    rows: &[&RowWork],
    drawn: Option<&Drawn>,
    logits: &Array,
    sequences: &mut Sequences,
) -> Outputs {
    let mut outputs = Outputs::new();
    let mut first = 0;
    for row in rows {
        if let Some(sequence) = sequences.get_mut(row.id) {
            let output = verify(sequence, &row.drafts, |sequence, nth| {
                sample_at(sequence, first + nth, drawn, logits)
            });
            outputs.insert(row.id, output);
        }
        first += 1 + row.drafts.len();
    }
    outputs
}

fn sample_at(sequence: &mut Sequence, at: usize, drawn: Option<&Drawn>, logits: &Array) -> Sampled {
    if let Some(token) = drawn.and_then(|drawn| drawn.token_at(at)) {
        return Sampled::plain(token);
    }
    let vocab = logits.dim(-1) as usize;
    sample_on_host(sequence, &logits.as_slice::<f32>()[at * vocab..(at + 1) * vocab])
}

/// Samples one position after the other with `next`, until a token differs from its draft or ends the answer.
fn verify(sequence: &mut Sequence, drafts: &[u32], next: impl Fn(&mut Sequence, usize) -> Sampled) -> Output {
    let known = sequence.answer.len();
    let mut accepted = Vec::new();
    let mut last = next(sequence, 0);
    while drafts.get(accepted.len()) == Some(&last.token) && !ends_with(sequence, last.token) {
        // The position of the next draw depends on it.
        sequence.answer.push(last.token);
        accepted.push(last);
        last = next(sequence, accepted.len());
    }
    sequence.answer.truncate(known);
    sequence.reuse.drafted_tokens += drafts.len() as u32;
    sequence.reuse.accepted_tokens += accepted.len() as u32;
    Output::Tokens { accepted, last }
}

/// Whether the token that was just sampled is the last of its sequence.
fn ends_with(sequence: &Sequence, token: u32) -> bool {
    sequence.request.stop_tokens.contains(&token)
        || sequence.failure.is_some()
        || sequence.has_complete_grammar()
}

/// Chooses the next token from its logits, and advances the grammar past it.
fn sample_on_host(sequence: &mut Sequence, logits: &[f32]) -> Sampled {
    let mut logits = Cow::Borrowed(logits);
    if let Some(constraint) = &mut sequence.constraint
        && let Err(error) = constraint.mask(logits.to_mut())
    {
        sequence.failure = Some(unconstrained(error));
    }
    let position = sequence.answer.len() as u32;
    let (token, logprob) = sampler::sample(&logits, &sequence.request.sampling, position);
    let stops = sequence.request.stop_tokens.contains(&token);
    if let Some(constraint) = sequence.constraint.as_mut().filter(|_| !stops)
        && let Err(error) = constraint.accept(&[token])
    {
        sequence.failure.get_or_insert(unconstrained(error));
    }
    Sampled { token, logprob }
}
