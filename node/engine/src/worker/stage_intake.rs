//! Checks the request for a stage against its model, and submits it to the scheduler.

use std::time::Duration;

use pomona_common::failure::InvalidCode;
use pomona_common::request::stage::Stage;
use pomona_common::vision::is_image_id;
use pomona_common::{Failure, Request};
use pomona_sched::{Caching, NewSequence, Scheduler, SequenceId};

use crate::worker::models::Models;
use crate::worker::sequence::Sequence;
use crate::worker::sequences::refused;
use crate::worker::stage::StageWork;

/// Returns the sequence of a stage that the scheduler has queued.
pub(crate) fn accept(
    id: SequenceId,
    request: Request,
    stage: Stage,
    models: &Models,
    scheduler: &mut Scheduler,
    now: Duration,
) -> Result<Sequence, Failure> {
    let Some(lane) = models.lane(&request.model) else {
        return Err(Failure::not_loaded(&request.model, "it is not loaded in this engine"));
    };
    let layers = stage.layers();
    let is_in_model = lane.staging().is_some_and(|all| stage.end_layer <= all.layers);
    if !is_in_model || layers.is_empty() || (layers.start == 0) != stage.upstream.is_none() {
        let message = format!("{} has no stage with the layers {layers:?} and this input", request.model);
        return Err(Failure::invalid("model", InvalidCode::InvalidValue, message));
    }
    let text = request.prompt.iter().copied();
    let tokens: Vec<u32> = text.take_while(|token| !is_image_id(*token)).collect();
    if tokens.is_empty() || tokens.iter().any(|token| *token >= lane.vocab) {
        let message = "a stage needs a prompt that begins with tokens of the vocabulary";
        return Err(Failure::invalid("prompt", InvalidCode::InvalidValue, message));
    }
    let work = StageWork::new(&lane.decoder, layers, tokens.len() as u32);
    let new = NewSequence {
        id,
        model: request.model.clone(),
        class: request.class,
        is_unmarked: false,
        tokens,
        max_new: 1,
        begun: false,
        claim: request.queue_claim(),
        caching: Caching { images: Vec::new(), ..Caching::of(&request) },
    };
    scheduler.submit_stage(new, work.kv.cost(), now).map_err(refused)?;
    let mut sequence = Sequence::new(request, now);
    sequence.stage = Some(work);
    Ok(sequence)
}
