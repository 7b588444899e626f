//! Checks a new request against its model, and submits it to the scheduler.

use pomona_common::failure::InvalidCode;
use pomona_common::vision::is_image_id;
use pomona_common::{EncoderInput, Encoding, Failure, Request, Task};
use pomona_sched::{Caching, LoopGuard, NewSequence, Scheduler, SequenceId};
use pomona_store::EncoderConfig;

use crate::worker::events::Clock;
use crate::worker::images::{SequenceImages, VerifiedRequest};
use crate::worker::models::Models;
use crate::worker::sequence::{Encoded, Sequence};
use crate::worker::sequences::refused;

/// Returns the sequence of a request that the scheduler has queued.
pub(crate) fn accept(
    id: SequenceId,
    request: VerifiedRequest,
    models: &Models,
    scheduler: &mut Scheduler,
    clock: Clock,
) -> Result<Sequence, Failure> {
    let request = request.into_request();
    if request.task.text().is_some() {
        let detail = "this engine accepts only token ids".to_owned();
        return Err(Failure::Internal { detail });
    }
    let constraint = match models.lane(&request.model) {
        Some(lane) => lane.constraint(&request, &request.resume)?,
        None => None,
    };
    let Some(vocab) = models.vocab(&request.model) else {
        return Err(Failure::not_loaded(&request.model, "it is not loaded in this engine"));
    };
    let encoded = check_task(&request, models.encoder_config(&request.model))?;
    let images = SequenceImages::of(&request, models.lane(&request.model))?;
    check_tokens(&request, vocab)?;
    let mut new = new_sequence(id, &request, encoded.is_some())?;
    images.keep_whole(&mut new.caching.images);
    let now = clock.now();
    scheduler.submit(new, now).map_err(refused)?;

    let mut sequence = Sequence::new(request, now);
    if sequence.request.hints.loop_guard && encoded.is_none() {
        sequence.loop_guard = Some(LoopGuard::default());
    }
    sequence.constraint = constraint;
    sequence.encoded = encoded;
    sequence.images = images;
    Ok(sequence)
}

/// Checks that a request is of the kind that its model serves. Returns its inputs if the model makes vectors.
fn check_task(request: &Request, encoder: Option<&EncoderConfig>) -> Result<Option<Encoded>, Failure> {
    let model = &request.model;
    match (&request.task, encoder) {
        (Task::Encode(encoding), Some(config)) => check_inputs(request, encoding, config).map(Some),
        (Task::Encode(_), None) => {
            Err(unsupported(format!("{model} is a chat model: choose an embedding or reranking model")))
        }
        // The canary of a model that generates no tokens computes one vector.
        (Task::Canary, Some(config)) => {
            let inputs = vec![EncoderInput::single(request.prompt.len() as u32)];
            check_inputs(request, &Encoding { inputs }, config).map(Some)
        }
        (_, Some(_)) => Err(unsupported(format!(
            "{model} is an embedding or reranking model and generates no text: choose a chat model"
        ))),
        (_, None) => Ok(None),
    }
}

fn check_inputs(request: &Request, encoding: &Encoding, config: &EncoderConfig) -> Result<Encoded, Failure> {
    encoding.check(request.prompt.len())?;
    let tokens = encoding.longest();
    let context = config.spec.max_tokens;
    if tokens > context {
        return Err(Failure::ContextExceeded { tokens, context });
    }
    Ok(Encoded::new(encoding))
}

fn check_tokens(request: &Request, vocab: u32) -> Result<(), Failure> {
    if request.prompt.is_empty() {
        return Err(invalid("prompt", "the prompt has no tokens"));
    }
    // The layout of a request with images has checked all its image ids.
    let is_text = |token: &&u32| request.images.is_empty() || !is_image_id(**token);
    let mut text = request.prompt.iter().filter(is_text).chain(&request.resume);
    if text.any(|token| *token >= vocab) {
        return Err(invalid("prompt", "the prompt has a token beyond the vocabulary"));
    }
    Ok(())
}

fn new_sequence(id: SequenceId, request: &Request, makes_vectors: bool) -> Result<NewSequence, Failure> {
    let mut tokens = request.prompt.to_vec();
    // The scheduler counts vectors as an answer of one token.
    let mut max_new = 1;
    if !makes_vectors {
        tokens.extend_from_slice(&request.resume);
        max_new = request.max_tokens.saturating_sub(request.resume.len() as u32);
    }
    if max_new == 0 {
        return Err(invalid("max_tokens", "nothing is left to generate"));
    }
    Ok(NewSequence {
        id,
        model: request.model.clone(),
        class: request.class,
        is_unmarked: request.is_scheduled_as_unmarked(),
        tokens,
        max_new,
        begun: !request.resume.is_empty(),
        claim: request.queue_claim(),
        caching: Caching::of(request),
    })
}

fn invalid(parameter: &str, message: &str) -> Failure {
    Failure::invalid(parameter, InvalidCode::InvalidValue, message)
}

fn unsupported(message: String) -> Failure {
    Failure::invalid("model", InvalidCode::Unsupported, message)
}
