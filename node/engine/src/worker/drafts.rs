//! Drafts of a model's MTP head or draft model, for the rows and depths that the scheduler asks for.

use std::time::Instant;

use mlx_rs::Array;
use mlx_rs::error::Exception;
use pomona_common::Sampling;
use pomona_sched::Step;

use crate::backend::Backend;
use crate::draft_model::Text;
use crate::lane::{Drafter, Sequence};
use crate::pass::Feed;
use crate::sampler::{self, device};
use crate::worker::Worker;
use crate::worker::failure::is_device_error;

impl Worker {
    /// Adds up to `depths` drafts to the rows of a step, while none is queued. A drafter that fails is not used again.
    pub(super) fn run_drafter(&mut self, step: &mut Step, depths: &[u32]) -> Result<(), Exception> {
        match self.draft_rows(step, depths) {
            Err(error) if !is_device_error(error.what()) => {
                let model = &step.model;
                tracing::warn!(%model, error = %error.what(), "drafter failed, and is off until the next load");
                self.scheduler.set_drafter(model, false);
                if let Some(lane) = self.lanes.get_mut(model) {
                    lane.drafter = None;
                }
                self.frees = true;
                Ok(())
            }
            result => result,
        }
    }

    fn draft_rows(&mut self, step: &mut Step, depths: &[u32]) -> Result<(), Exception> {
        let Some(lane) = self.lanes.get_mut(&step.model) else {
            return Ok(());
        };
        for (row, depth) in step.rows.iter_mut().zip(depths.iter().copied()) {
            let sequence = &self.sequences[&row.id];
            if depth == 0 || sequence.next_token.is_some() {
                continue;
            }
            let sample =
                |logits: &Array, drafts: &[u32]| sequence.sample_draft(logits, drafts, &self.backend);
            let mut began = Instant::now();
            let drafts = match &mut lane.drafter {
                None => Vec::new(),
                Some(Drafter::MtpHead) => {
                    let feed = Feed {
                        slot: row.kv_slot,
                        start: row.start,
                        tokens: sequence.span(row.start, 1),
                        wants_logits: true,
                    };
                    lane.decoder.draft(&feed, depth, &mut lane.kv, sample)?
                }
                Some(Drafter::Model(model)) => {
                    let text = Text {
                        id: row.id,
                        prompt: &sequence.generation.prompt,
                        answer: &sequence.answer,
                    };
                    model.catch_up(text, depth)?;
                    step.drafting.catch_up += std::mem::replace(&mut began, Instant::now()).elapsed();
                    model.draft(text, depth, sample)?
                }
            };
            step.drafting.took += began.elapsed();
            row.drafts = drafts
                .into_iter()
                .take_while(|token| *token < lane.vocab)
                .collect();
        }
        Ok(())
    }
}

impl Sequence {
    /// The token after `drafts`, from a drafter's logits `[1, vocab]`. It is drawn with the noise of the real token at
    /// that position, so the two agree far more often than independent draws.
    fn sample_draft(&self, logits: &Array, drafts: &[u32], backend: &Backend) -> Result<u32, Exception> {
        let sampling = Sampling {
            top_logprobs: None,
            ..self.generation.sampling.clone()
        };
        let position = (self.answer.len() + drafts.len()) as u32;
        if let Some(draw) =
            device::Draw::of(&sampling, position).filter(|_| backend.draws_on_device(&sampling))
        {
            let token = device::sample(logits, &[draw])?;
            token.eval()?;
            return Ok(token.as_slice::<u32>()[0]);
        }
        logits.eval()?;
        let (mut logits, answer) = (
            logits.as_slice::<f32>().to_vec(),
            [&self.answer[..], drafts].concat(),
        );
        Ok(sampler::sample(&mut logits, &sampling, &self.generation.prompt, &answer, position).0)
    }
}

#[cfg(test)]
mod tests;
