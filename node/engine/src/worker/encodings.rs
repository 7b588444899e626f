//! Steps of embedding and reranking models.
//!
//! To the scheduler an encoding is a prompt with an answer of one token, so slots, queues, turns and the pace apply
//! unchanged. A decoder reads the chunks that it is given, cut at the ends of inputs. An encoder needs whole inputs: it
//! computes each one in the step whose chunk has its first token, or earlier to fill a pass.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;

use mlx_rs::Array;
use mlx_rs::error::Exception;
use pomona_common::failure::InvalidCode;
use pomona_common::{ClassReason, EncoderInput, Encoding, Failure, Generation, ModelName};
use pomona_sched::{SequenceId, Step};
use pomona_store::EncoderConfig;

use crate::encoded::Encoded;
use crate::pass::Span;
use crate::pooling;
use crate::worker::Worker;
use crate::worker::steps::{EncoderStep, Outcome, Running, not_loaded};

impl Worker {
    /// How a loaded model makes vectors; `None` for a chat model.
    pub(super) fn encoder_config(&self, model: &ModelName) -> Option<&EncoderConfig> {
        match self.encoders.get(model) {
            Some(lane) => Some(&lane.encoder.config),
            None => self.lanes.get(model)?.embeds.as_ref(),
        }
    }

    /// Turns the node's canary into an encoding, if its model generates no tokens.
    pub(super) fn adapt_canary(&self, generation: &mut Generation) {
        let is_canary = generation.class_reason == ClassReason::Canary && generation.encoding.is_none();
        if is_canary && self.encoder_config(&generation.model).is_some() {
            let inputs = vec![EncoderInput::single(generation.prompt.len() as u32)];
            generation.encoding = Some(Arc::new(Encoding { inputs }));
        }
    }

    /// Checks that a request is of the kind that its model serves, and that each input of an encoding fits.
    pub(super) fn check_task(&self, generation: &Generation) -> Result<(), Failure> {
        let model = &generation.model;
        let unsupported = |message: String| Failure::invalid("model", InvalidCode::Unsupported, message);
        match (&generation.encoding, self.encoder_config(model)) {
            (None, None) => Ok(()),
            (None, Some(_)) => Err(unsupported(format!(
                "{model} is an embedding or reranking model and generates no text: choose a chat model"
            ))),
            (Some(_), None) => Err(unsupported(format!(
                "{model} is a chat model: choose an embedding or reranking model"
            ))),
            (Some(encoding), Some(config)) => {
                encoding.check(generation.prompt.len())?;
                // Older endpoints send a pair without the prompt, and so without its suffix.
                let lacks_suffix = encoding
                    .inputs
                    .iter()
                    .any(|input| input.first_segment == input.tokens);
                if config.spec.asks_yes_no && lacks_suffix && generation.class_reason != ClassReason::Canary {
                    return Err(unsupported(format!(
                        "{model} needs Pomona 0.4.0 on the machine whose endpoint is called: update that machine"
                    )));
                }
                let (tokens, context) = (encoding.longest(), config.spec.max_tokens);
                match tokens <= context {
                    true => Ok(()),
                    false => Err(Failure::ContextExceeded { tokens, context }),
                }
            }
        }
    }

    fn encoded(&self, id: SequenceId) -> Option<&Encoded> {
        self.sequences.get(&id)?.encoded.as_ref()
    }

    /// Starts the step of an encoder. It has no pass if earlier steps have computed its inputs.
    pub(super) fn begin_encoder(&self, step: &Step) -> Result<Running, Exception> {
        let encoder = &self.encoders.get(&step.model).ok_or_else(not_loaded)?.encoder;
        let (mut due, mut later) = (Vec::new(), Vec::new());
        for row in &step.rows {
            let prompt = &self.sequences[&row.id].generation.prompt;
            for (input, place) in self.encoded(row.id).into_iter().flat_map(Encoded::pending) {
                let tokens = &prompt[place.start as usize..place.end as usize];
                match place.start < row.start + row.len {
                    true => due.push((row.id, (*input, tokens))),
                    false => later.push((row.id, (*input, tokens))),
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

    /// Runs the step of an encoder, to its end or for a slice.
    pub(super) fn encoder_slice(
        &mut self,
        step: &Step,
        mut running: Running,
        mut work: Box<EncoderStep>,
    ) -> Result<Outcome, Exception> {
        let (began, tokens) = (self.now(), work.pass.tokens());
        let encoder = &self.encoders.get(&step.model).ok_or_else(not_loaded)?.encoder;
        let left = encoder.layers_left(&work.pass);
        let layers = match step.is_interruptible() {
            true => self.layers_of_slice(&step.model, tokens).min(left),
            false => left,
        };
        encoder.advance(&mut work.pass, layers)?;
        let took = self.now() - began;
        self.pace.record(&step.model, tokens, layers, took);
        if layers < left {
            running.encoder = Some(work);
            return Ok(Outcome::Interrupted(Box::new(running)));
        }
        let EncoderStep { pass, owners } = *work;
        for (id, vector) in owners.into_iter().zip(encoder.finish(pass)?) {
            // A sequence that has left the step was cancelled, or computes these inputs again.
            let is_in_step = step.rows.iter().any(|row| row.id == id);
            let sequence = self.sequences.get_mut(&id).filter(|_| is_in_step);
            if let Some(encoded) = sequence.and_then(|sequence| sequence.encoded.as_mut()) {
                encoded.push(vector);
            }
        }
        Ok(self.done(step, BTreeMap::new(), &running))
    }

    /// Starts the step of a decoder that embeds, with one span for each input in a chunk.
    pub(super) fn begin_embedding(&self, step: &Step) -> Result<Running, Exception> {
        let lane = self.lanes.get(&step.model).ok_or_else(not_loaded)?;
        let (mut running, mut spans, mut tokens) = (Running::default(), Vec::new(), Vec::new());
        for row in &step.rows {
            for (_, place) in self.encoded(row.id).into_iter().flat_map(Encoded::pending) {
                let start = place.start.max(row.start);
                let len = place.end.min(row.start + row.len).saturating_sub(start);
                if len == 0 {
                    break;
                }
                running.ids.push(row.id);
                tokens.extend(self.sequences[&row.id].span(start, len));
                spans.push(Span {
                    slot: row.kv_slot,
                    start,
                    origin: place.start,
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
    pub(super) fn pool_last_tokens(&mut self, step: &Step, running: &Running) -> Result<(), Exception> {
        let (Some(pass), Some(lane)) = (&running.pass, self.lanes.get(&step.model)) else {
            return Ok(());
        };
        let Some(config) = &lane.embeds else {
            return Ok(());
        };
        let last: Vec<i32> = pass.places().iter().map(|place| place.end - 1).collect();
        let states = pooling::read(&lane.decoder.states_after(pass, &last)?)?;
        let width = states.len() / last.len();
        for ((id, span), state) in running
            .ids
            .iter()
            .zip(&pass.spans)
            .zip(states.chunks_exact(width))
        {
            let sequence = self.sequences.get_mut(id);
            if let Some(encoded) = sequence.and_then(|sequence| sequence.encoded.as_mut())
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
}
