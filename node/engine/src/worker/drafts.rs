//! Drafts of a model's MTP head or draft model, for the rows and depths that the scheduler asks for.

#[cfg(test)]
mod tests;

use std::borrow::Cow;

use mlx_rs::Array;
use mlx_rs::error::Exception;
use mlx_rs::ops::concatenate;
use pomona_common::{ModelName, Sampling};
use pomona_sched::{DraftVocabulary, Scheduler, Step};

use super::lane::Drafter;
use crate::models::draft_model::Text;
use crate::pass::Feed;
use crate::runtime::backend::Backend;
use crate::runtime::device::is_device_error;
use crate::runtime::{ops, timeline};
use crate::sampler::penalties::Penalties;
use crate::sampler::{self, device};
use crate::worker::models::Models;
use crate::worker::running::UnreadDrafts;
use crate::worker::sequence::Sequence;
use crate::worker::sequences::Sequences;

/// Queues up to `depths` drafts for the rows of a step, while no step is queued. The rows get as many zeros for now, so
/// that the step is built while a GPU drafts.
pub(crate) fn add(
    step: &mut Step,
    depths: &[u32],
    models: &mut Models,
    sequences: &mut Sequences,
    backend: &Backend,
) -> Result<UnreadDrafts, Exception> {
    let mut unread = UnreadDrafts::default();
    let Some(lane) = models.lane_mut(&step.model) else {
        return Ok(unread);
    };
    let began = timeline::now();
    for (row, depth) in step.rows.iter().zip(depths.iter().copied()) {
        let drafts = |sequence: &&mut Sequence| depth > 0 && sequence.next_token.is_none();
        let Some(sequence) = sequences.get_mut(row.id).filter(drafts) else {
            continue;
        };
        let penalties = sequence.penalties(lane.vocab)?;
        let drafts = match &mut lane.drafter {
            None => continue,
            Some(Drafter::MtpHead) => {
                let feed = Feed {
                    slot: row.kv_slot,
                    start: row.start,
                    tokens: sequence.known_tokens(row.start, 1),
                    wants_logits: true,
                };
                let rope_lag = sequence.images.layout.rope_lag(row.start);
                let decoder = &lane.decoder;
                let vocabulary = decoder.draft_vocabulary(&sequence.request.prompt, &sequence.answer);
                let sample =
                    draft_sampler(sequence, penalties, vocabulary.as_ref(), lane.vocab, &decoder.backend);
                decoder.draft(&feed, rope_lag, depth, vocabulary.as_ref(), &mut lane.kv, sample)?
            }
            Some(Drafter::Model(model)) => {
                let text = Text { id: row.id, prompt: &sequence.request.prompt, answer: &sequence.answer };
                let began = timeline::now();
                model.catch_up(text, depth)?;
                step.drafting.catch_up += timeline::now() - began;
                model.draft(
                    text,
                    depth,
                    draft_sampler(sequence, penalties, None, lane.vocab, &lane.decoder.backend),
                )?
            }
        };
        unread.insert(row.id, &drafts)?;
    }
    if unread.is_empty() {
        return Ok(unread);
    }

    if step.drafting.wants_time || !backend.pipelines {
        timeline::wait(unread.arrays())?;
        step.drafting.took = Some((timeline::now() - began).saturating_sub(step.drafting.catch_up));
    }
    unread.reserve(step);
    Ok(unread)
}

/// Switches off a drafter that has failed.
///
/// # Errors
/// The same error, if it is one of the GPU itself.
pub(crate) fn drop_drafter(
    model: &ModelName,
    error: Exception,
    models: &mut Models,
    scheduler: &mut Scheduler,
) -> Result<(), Exception> {
    if is_device_error(error.what()) {
        return Err(error);
    }
    tracing::warn!(%model, error = %error.what(), "drafter failed, and is off until the next load");
    scheduler.set_drafter(model, 0);
    if let Some(lane) = models.lane_mut(model) {
        lane.drafter = None;
    }
    Ok(())
}

/// Removes a head whose numbers are not finite. The model's KV cache has to be dropped next.
pub(crate) fn drop_mtp_head(model: &ModelName, models: &mut Models, scheduler: &mut Scheduler) {
    tracing::warn!(%model, "the MTP head computed NaN or infinity, and is off until the next load");
    if let Some(lane) = models.lane_mut(model) {
        lane.decoder.mtp_head = None;
        lane.drafter = None;
    }
    scheduler.set_drafter(model, 0);
}

/// Picks the token after some drafts from a drafter's row of logits, which are those of the `kept` tokens or of all. The
/// draw has the noise of the real token at that position, so the two agree far more often than independent draws.
fn draft_sampler(
    sequence: &Sequence,
    penalties: Option<Penalties>,
    kept: Option<&DraftVocabulary>,
    vocab: u32,
    backend: &Backend,
) -> impl FnMut(&Array, &[Array]) -> Result<Array, Exception> {
    let sampling = &sequence.request.sampling;
    let ids = kept.map(|kept| kept.tokens().collect::<Vec<_>>());
    let ids = ids.map(|ids| Array::from_slice(&ids, &[ids.len() as i32]));

    move |logits, drafts| {
        let mut logits = match ids {
            Some(_) => logits.clone(),
            None => with_width(logits, vocab as i32)?,
        };
        if let Some(penalties) = &penalties {
            let pending = (!drafts.is_empty()).then(|| ops::joined(drafts, 0)).transpose()?;
            logits = penalties.apply_among(&logits, ids.as_ref(), pending.as_ref())?;
        }

        let position = (sequence.answer.len() + drafts.len()) as u32;
        if !backend.draws_on_device(sampling) {
            timeline::wait([&logits])?;
            let sampling = Sampling { top_logprobs: None, ..sampling.clone() };
            let (token, _) = sampler::sample(&by_token(logits.as_slice(), kept, vocab), &sampling, position);
            return Ok(Array::from_slice(&[token], &[1]));
        }

        let token =
            device::sample_among(&logits, ids.as_ref(), &[device::Draw::new(sampling, position)], backend)?;
        timeline::submit([&token])?;
        Ok(token)
    }
}

/// Puts each logit at its token's id, by which the host's draw takes its noise.
fn by_token<'a>(logits: &'a [f32], kept: Option<&DraftVocabulary>, vocab: u32) -> Cow<'a, [f32]> {
    let Some(kept) = kept else {
        return Cow::Borrowed(logits);
    };

    let mut all = vec![f32::NEG_INFINITY; vocab as usize];
    for (token, logit) in kept.tokens().zip(logits) {
        all[token as usize] = *logit;
    }
    Cow::Owned(all)
}

/// A drafter's logits `[1, width]` for the model's vocabulary. A draft model may have a few tokens more or fewer.
fn with_width(logits: &Array, width: i32) -> Result<Array, Exception> {
    let missing = width - logits.dim(1);
    if missing <= 0 {
        return ops::slice(logits, &[0, 0], &[1, width]);
    }
    let absent = Array::from_slice(&vec![f32::NEG_INFINITY; missing as usize], &[1, missing]);
    concatenate(&[logits, &absent], 1)
}
