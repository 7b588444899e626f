//! Checks and runs the lines of batch jobs with the code of HTTP requests.
//!
//! A line is always in the batch class, never streams, and never goes to a cloud. Its usage is returned instead of
//! charged and logged, so that a line that runs twice is billed once.

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::http::{HeaderMap, Response};
use pomona_common::{BatchEndpoint, Class, Failure, KeyId, ModelName, ModelTask, RequestId};

use crate::access::response_store::CallerStore;
use crate::access::{Caller, LineOptions, LineSink, PendingCharge};
use crate::backend::Backend;
use crate::backend::default_model::{find_model_for, with_aliased_models};
use crate::http::error::{ErrorReply, Refusal, RetryCause, Retryable};
use crate::pipeline::model_task::require_task;
use crate::pipeline::random::random;
use crate::protocols::handlers::{complete, parse};
use crate::request::body::{RequestBody, check_size};
use crate::request::completion::{Endpoint, Protocol};
use crate::vectors::{self, Call};

/// Wait after a transient error that names no time.
const DEFAULT_RETRY_S: u64 = 1;
/// Tokens by which a context must exceed a cut answer, so that the node that cut it does not count as larger.
const CUT_MARGIN_TOKENS: u32 = 16;

#[derive(Debug)]
pub enum LineOutcome {
    /// The line was answered, or refused for good.
    Done(LineResult),
    /// Dropping `result` leaves no record and no charge. It is for a caller that gives up, and may be an answer
    /// that a node's usable context has cut.
    Retry { cause: RetryCause, after: Duration, result: LineResult },
    /// The key is revoked or expired.
    KeyInvalid,
}

#[derive(Debug)]
pub struct LineResult {
    pub request: RequestId,
    pub status: u16,
    /// Compact JSON: the response, or the error in the endpoint's format.
    pub body: Vec<u8>,
    /// The usage record as a line of the journal; `None` if no node accepted the request.
    pub record: Option<String>,
    pub charge: PendingCharge,
}

fn protocol(endpoint: BatchEndpoint) -> Protocol {
    match endpoint {
        BatchEndpoint::Chat => Protocol::Chat,
        BatchEndpoint::Completions => Protocol::Text,
        BatchEndpoint::Responses => Protocol::Responses,
        BatchEndpoint::Messages => Protocol::Messages,
        BatchEndpoint::Embeddings => Protocol::Embeddings,
    }
}

/// Parses a line's body without tokenising it, and returns its model's name in the catalogue. Blocks for a large body.
///
/// # Errors
/// The body is invalid, its model is unknown or made for another task, or the key may not send it.
pub fn check_line<B: Backend>(
    backend: &B,
    key: Option<KeyId>,
    endpoint: BatchEndpoint,
    body: &[u8],
) -> Result<ModelName, ErrorReply> {
    let check = || -> Result<ModelName, Refusal> {
        let caller = with_aliased_models(backend, backend.access().owner(key)?);
        caller.may_be(Class::Batch)?;
        let (name, task) = requested_model(protocol(endpoint), body)?;
        let (model, _) = find_model_for(backend, &caller, &name)?;
        caller.may_ask(&model.name)?;
        if !model.digests.is_adopted() {
            require_task(&model, task)?;
        }
        Ok(model.name)
    };
    check().map_err(|refusal| ErrorReply::from(&refusal))
}

/// Whether a model of exactly this name exists, and the key may use it.
pub fn may_use_model<B: Backend>(backend: &B, key: Option<KeyId>, model: &ModelName) -> bool {
    let is_allowed = |owner| with_aliased_models(backend, owner).may_ask(model).is_ok();
    backend.model(model.as_str()).is_some() && backend.access().owner(key).is_ok_and(is_allowed)
}

fn requested_model(protocol: Protocol, body: &[u8]) -> Result<(String, ModelTask), Failure> {
    check_size(body)?;
    if protocol == Protocol::Embeddings {
        return Ok((vectors::embeddings_model(body)?, ModelTask::Embedding));
    }
    let (request, _) = parse(protocol, body, &CallerStore::default())?;
    Ok((request.model, ModelTask::Chat))
}

/// Runs one line as `key`. Dropping the future cancels the line, and leaves no charge.
pub async fn run_line<B: Backend>(
    backend: &Arc<B>,
    key: Option<KeyId>,
    endpoint: BatchEndpoint,
    body: Vec<u8>,
) -> LineOutcome {
    run_line_with(backend, key, endpoint, body, LineOptions::default()).await
}

/// Like [`run_line`], for a caller that chooses nodes or watches the line.
pub async fn run_line_with<B: Backend>(
    backend: &Arc<B>,
    key: Option<KeyId>,
    endpoint: BatchEndpoint,
    body: Vec<u8>,
    options: LineOptions,
) -> LineOutcome {
    let Ok(owner) = backend.access().owner(key) else {
        return LineOutcome::KeyInvalid;
    };
    let sink = LineSink::new(options);
    let caller = with_aliased_models(&**backend, owner).for_line(sink.clone());
    let (head, body) = Box::pin(respond(backend, &caller, protocol(endpoint), body)).await.into_parts();
    // The body is in memory, so reading it cannot fail.
    let body = to_bytes(body, usize::MAX).await.unwrap_or_default();
    let (record, charge) = sink.take();
    let request = head.extensions.get::<RequestId>().copied();
    let result = LineResult {
        request: request.unwrap_or_else(|| RequestId::from_bits(random())),
        status: head.status.as_u16(),
        body: body.into(),
        record,
        charge,
    };
    let cut = sink.cut_at().map(|tokens| Retryable {
        cause: RetryCause::TooSmall(tokens.saturating_add(CUT_MARGIN_TOKENS)),
        after_s: None,
    });
    match head.extensions.get::<Retryable>().copied().or(cut) {
        Some(retry) => LineOutcome::Retry {
            cause: retry.cause,
            after: Duration::from_secs(retry.after_s.unwrap_or(DEFAULT_RETRY_S)),
            result,
        },
        None => LineOutcome::Done(result),
    }
}

async fn respond<B: Backend>(
    backend: &Arc<B>,
    caller: &Caller,
    protocol: Protocol,
    body: Vec<u8>,
) -> Response<Body> {
    let (headers, dialect, class) = (HeaderMap::new(), protocol.dialect(), Some(Class::Batch));
    let body = match RequestBody::read(&headers, body.into()).await {
        Ok(body) => body,
        Err(failure) => return ErrorReply::of_body(&failure).respond(dialect),
    };
    if protocol == Protocol::Embeddings {
        let call = Call { route: protocol.path(), dialect, class, caller, headers: &headers };
        return vectors::embeddings(backend, call, body).await;
    }
    Box::pin(complete(backend, Endpoint { protocol, class }, caller, &headers, body)).await
}
