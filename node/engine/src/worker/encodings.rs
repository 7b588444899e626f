//! Steps of embedding and reranking models.
//!
//! To the scheduler an encoding is a prompt with an answer of one token, so slots, queues, turns and the pace apply
//! unchanged. A decoder reads the chunks that it is given, cut at the ends of inputs. An encoder needs whole inputs: it
//! computes each one in the step whose chunk has its first token, or earlier to fill a pass.

#[cfg(test)]
mod tests;

use std::ops::Range;

use mlx_rs::Array;
use mlx_rs::error::Exception;
use pomona_common::EncoderInput;
use pomona_sched::{SequenceId, Step};

use super::lane::Lane;
use crate::blocks::pooling;
use crate::models::encoder::Encoder;
use crate::pass::Span;
use crate::worker::running::{EncoderStep, Running};
use crate::worker::sequence::{Encoded, Sequence};
use crate::worker::sequences::Sequences;

/// The inputs of a sequence that have no vector yet, with their places in its prompt.
fn pending_inputs(sequence: &Sequence) -> &[(EncoderInput, Range<u32>)] {
    sequence.encoded.as_ref().map_or_default(Encoded::pending)
}

fn encoded_mut(sequences: &mut Sequences, id: SequenceId) -> Option<&mut Encoded> {
    sequences.get_mut(id)?.encoded.as_mut()
}

/// Starts the step of an encoder. It has no pass if earlier steps have computed its inputs.
pub(crate) fn begin_encoder(
    step: &Step,
    encoder: &Encoder,
    sequences: &Sequences,
) -> Result<Running, Exception> {
    let mut due = Vec::new();
    let mut later = Vec::new();
    for row in &step.rows {
        let sequence = &sequences[row.id];
        for (input, place) in pending_inputs(sequence) {
            let tokens = &sequence.request.prompt[place.start as usize..place.end as usize];
            if place.start < row.start + row.len {
                due.push((row.id, (*input, tokens)));
            } else {
                later.push((row.id, (*input, tokens)));
            }
        }
    }
    let mut running = Running::default();
    if due.is_empty() {
        return Ok(running);
    }
    if step.is_interruptible() {
        let mut tokens: usize = due.iter().map(|(_, (_, tokens))| tokens.len()).sum();
        due.extend(later.into_iter().take_while(|(_, (_, more))| {
            tokens += more.len();
            tokens <= encoder.pass_tokens()
        }));
    }
    let (owners, inputs): (Vec<_>, Vec<_>) = due.into_iter().unzip();
    let pass = encoder.begin(&inputs)?;
    running.encoder = Some(Box::new(EncoderStep { pass, owners }));
    Ok(running)
}

/// Gives the vectors of an encoder's finished pass to their sequences.
pub(crate) fn finish_encoder(
    step: &Step,
    work: EncoderStep,
    encoder: &Encoder,
    sequences: &mut Sequences,
) -> Result<(), Exception> {
    let EncoderStep { pass, owners } = work;
    for (id, vector) in owners.into_iter().zip(encoder.finish(pass)?) {
        // A sequence that has left the step was cancelled, or computes these inputs again.
        if step.rows.iter().any(|row| row.id == id)
            && let Some(encoded) = encoded_mut(sequences, id)
        {
            encoded.push(vector);
        }
    }
    Ok(())
}

/// Starts the step of a decoder that embeds, with one span for each input in a chunk.
pub(crate) fn begin_embedding(step: &Step, lane: &Lane, sequences: &Sequences) -> Result<Running, Exception> {
    let mut running = Running::default();
    let mut spans = Vec::new();
    let mut tokens = Vec::new();
    for row in &step.rows {
        let sequence = &sequences[row.id];
        for (_, place) in pending_inputs(sequence) {
            let start = place.start.max(row.start);
            let len = place.end.min(row.start + row.len).saturating_sub(start);
            if len == 0 {
                break;
            }
            running.ids.push(row.id);
            tokens.extend(sequence.known_tokens(start, len));
            spans.push(Span {
                slot: row.kv_slot,
                start,
                origin: place.start,
                rope_lag: 0,
                len,
                padded_len: len,
                wants_logits: false,
            });
        }
    }
    if !spans.is_empty() {
        let tokens = Array::from_slice(&tokens, &[tokens.len() as i32]);
        running.pass = Some(lane.decoder.begin_with(spans, &tokens)?);
    }
    Ok(running)
}

/// Takes the vectors of the inputs that end in a decoder's finished pass, from their last tokens.
pub(crate) fn pool_last_tokens(
    running: &Running,
    lane: &Lane,
    sequences: &mut Sequences,
) -> Result<(), Exception> {
    let Some(pass) = &running.pass else {
        return Ok(());
    };
    let Some(config) = &lane.embeds else {
        return Ok(());
    };
    let last: Vec<i32> = pass.places().iter().map(|place| place.end - 1).collect();
    let states = pooling::read(&lane.decoder.states_after(pass, &last)?)?;
    let width = states.len() / last.len();
    for ((id, span), state) in running.ids.iter().zip(&pass.spans).zip(states.chunks_exact(width)) {
        if let Some(encoded) = encoded_mut(sequences, *id)
            && let Some((_, place)) = encoded.pending().first()
            && place.end == span.start + span.len
        {
            let vector = match &lane.decoder.yes_no_direction {
                Some(direction) => vec![state.iter().zip(direction).map(|(a, b)| a * b).sum::<f32>()],
                None => pooling::pool(state, width, config),
            };
            encoded.push(vector);
        }
    }
    Ok(())
}
