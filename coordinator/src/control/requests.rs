//! Requests that a node sends for its own endpoint: answers from other machines, and tokenizers of models that it does
//! not have. They are checked like a client's.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::{Response, StatusCode};
use pomona_admin::access::{Caller, Role};
use pomona_api::{Backend, Dialect, ErrorReply};
use pomona_common::failure::InvalidCode;
use pomona_common::policy::spending::IngressId;
use pomona_common::protocol::batch_call::BatchCall;
use pomona_common::protocol::kv_permit::KvRequest;
use pomona_common::protocol::stream_request::StreamRequest;
use pomona_common::{
    Class, Failure, ModelName, ModelRecord, NodeId, PerClass, Request, Sampling, TextPrompt, TextRequest,
    limits,
};
use pomona_link::{FrameReceiver, FrameSender, LinkError};
use tokio::sync::Semaphore;

use super::admin_proxy;
use crate::endpoint::backend::CoordinatorBackend;
use crate::nodes::rented;

/// Time limit for a tokenizer or an admin query, the wait for a permit included.
const FETCH_TIMEOUT: Duration = Duration::from_mins(10);
/// Concurrent answers per node and class: as many as the node's own queue would take.
const MAX_ANSWERS: usize = limits::QUEUE.capacity;
/// Tokenizers that one node fetches at once: they are megabytes, and the node keeps them.
const MAX_TOKENIZER_FETCHES: usize = 2;
/// Admin calls of one node at once: more than its socket has connections.
const MAX_ADMIN_CALLS: usize = 48;
/// Calls of the Batch and Files APIs that one node has waiting for their responses.
const MAX_BATCH_CALLS: usize = 64;

/// Class with the limits that apply to a node's request.
fn class_of(request: &StreamRequest) -> Class {
    match request {
        StreamRequest::Run(request) => request.class,
        StreamRequest::Spill(ask) => ask.class,
        StreamRequest::FetchText(_)
        | StreamRequest::Admin(_)
        | StreamRequest::Batch(_)
        | StreamRequest::FetchUsage(_)
        | StreamRequest::Store(_)
        | StreamRequest::PermitKv(_)
        | StreamRequest::ExpectKv(_)
        | StreamRequest::Blob(_)
        | StreamRequest::TryKnobs(_) => Class::Interactive,
    }
}

/// The streams of one node.
pub(crate) struct Requests {
    node: NodeId,
    backend: Arc<CoordinatorBackend>,
    /// By class, so that batch requests, which wait for long, do not block others.
    answers: PerClass<Semaphore>,
    /// Apart from the other interactive ones, of which a script may have many.
    editors_answers: Semaphore,
    texts: Semaphore,
    admin_calls: Semaphore,
    batch_calls: Semaphore,
}

impl Requests {
    pub(crate) fn new(node: NodeId, backend: Arc<CoordinatorBackend>) -> Self {
        Self {
            node,
            backend,
            answers: PerClass::from_fn(|_| Semaphore::new(MAX_ANSWERS)),
            editors_answers: Semaphore::new(MAX_ANSWERS),
            texts: Semaphore::new(MAX_TOKENIZER_FETCHES),
            admin_calls: Semaphore::new(MAX_ADMIN_CALLS),
            batch_calls: Semaphore::new(MAX_BATCH_CALLS),
        }
    }

    /// Serves one stream that the node opened. Answers have no time limit here: the node's endpoint drops the stream
    /// when its own progress timeout expires.
    pub(crate) async fn serve(self: Arc<Self>, send: FrameSender, mut receive: FrameReceiver) {
        let (request, send) = match pomona_dispatch::read_request(send, &mut receive).await {
            Ok(opened) => opened,
            Err(error) => return tracing::debug!(%error, "a node opened a stream and sent no request"),
        };
        let needs_keys = self.backend.access().is_required();
        let state = self.backend.replica.known();
        let not_public = crate::nodes::unpublished::not_public_on(&state, &self.backend.sessions, self.node);
        let refusal = rented::refusal(&state, self.node, (needs_keys, &not_public), &request);
        // An answer may take an hour.
        drop(state);
        if let Some(failure) = refusal {
            return refuse(&request, failure, (send, receive)).await;
        }
        let is_fetch = matches!(request, StreamRequest::FetchText(_));
        let answer = self.answer(request, (send, receive));
        let outcome =
            if is_fetch { tokio::time::timeout(FETCH_TIMEOUT, answer).await } else { Ok(answer.await) };
        match outcome {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::debug!(%error, "stream of a node ended"),
            Err(_) => tracing::info!("a request from a node timed out"),
        }
    }

    async fn answer(
        &self,
        request: StreamRequest,
        (send, receive): (FrameSender, FrameReceiver),
    ) -> Result<(), LinkError> {
        let answers = match &request {
            StreamRequest::Run(request) if request.is_editors() => &self.editors_answers,
            _ => &self.answers[class_of(&request)],
        };
        match request {
            StreamRequest::Run(request) => {
                let permit = answers.try_acquire();
                let answer = match self.check(&request) {
                    // Without a majority, a model that the node has just stored cannot enter the catalogue.
                    Err(unknown @ Failure::UnknownModel { .. }) => {
                        let dispatcher = self.backend.dispatcher.of(self.node);
                        dispatcher.require_majority(&request).await.and(Err(unknown))
                    }
                    Err(failure) => Err(failure),
                    Ok(()) if permit.is_err() => Err(Failure::Overloaded {
                        detail: format!(
                            "this node's endpoint has reached its limit of {MAX_ANSWERS} forwarded requests"
                        ),
                        retry_after_s: 5,
                    }),
                    Ok(()) => tokio::select! {
                        answer = self.backend.generate_for_node(self.node, *request) => answer,
                        // The node has found another target, or its client left.
                        () = send.given_up() => return Ok(()),
                    },
                };
                pomona_dispatch::serve(answer, (send, receive)).await
            }
            StreamRequest::Spill(ask) => {
                let permit = answers.try_acquire();
                let answer = match self.check_text(&ask) {
                    Err(failure) => Err(failure),
                    Ok(()) if permit.is_err() => Err(Failure::NoCloud {
                        detail: format!(
                            "this node's endpoint has reached its limit of {MAX_ANSWERS} forwarded requests"
                        ),
                        asked: false,
                    }),
                    Ok(()) => tokio::select! {
                        answer = self.backend.spill_for_node(&ask) => answer,
                        // Its client left.
                        () = send.given_up() => return Ok(()),
                    },
                };
                pomona_dispatch::serve(answer, (send, receive)).await
            }
            StreamRequest::Admin(call) => {
                let full = |_| LinkError::Closed(format!("the node has {MAX_ADMIN_CALLS} admin calls open"));
                let _permit = self.admin_calls.try_acquire().map_err(full)?;
                admin_proxy::serve_call(&self.backend, self.node, *call, send, receive).await
            }
            // The node then offers the call to another coordinator.
            StreamRequest::Batch(_) if self.is_removed() => Ok(()),
            StreamRequest::Batch(call) => {
                pomona_dispatch::serve_batch_call(send, receive, |body| self.batch_call(*call, body)).await
            }
            StreamRequest::PermitKv(request) => self.send_kv_verdict(*request, send).await,
            // Only nodes answer these.
            StreamRequest::FetchUsage(_)
            | StreamRequest::TryKnobs(_)
            | StreamRequest::Store(_)
            | StreamRequest::Blob(_)
            | StreamRequest::ExpectKv(_) => Ok(()),
            StreamRequest::FetchText(model) => self.send_text(&model, send).await,
        }
    }

    fn is_removed(&self) -> bool {
        let replica = &self.backend.replica;
        replica.known().has_removed_coordinator(replica.number())
    }

    async fn batch_call(&self, call: BatchCall, body: Body) -> Response<Body> {
        let dialect = Dialect::of_path(&call.path);
        if Caller::Node(self.node).role(&self.backend.replica.known()) == Role::Rented {
            return pomona_api::rented_endpoint().respond(dialect);
        }
        let Ok(_permit) = self.batch_calls.try_acquire() else {
            let message = format!(
                "this node's endpoint has reached its limit of {MAX_BATCH_CALLS} batch requests at once"
            );
            let error = ErrorReply::new(StatusCode::TOO_MANY_REQUESTS, "overloaded", message);
            return error.with_retry_after(1).respond(dialect);
        };
        let ingress = IngressId::Node(self.node);
        let response = self.backend.batch_call(ingress, call, body).await;
        response.unwrap_or_else(|error| error.respond(dialect))
    }

    fn record(&self, model: &ModelName) -> Result<ModelRecord, LinkError> {
        let record = self.backend.model(model.as_str());
        record.ok_or_else(|| LinkError::Closed(format!("no model `{model}` in the catalogue")))
    }

    async fn send_text(&self, model: &ModelName, send: FrameSender) -> Result<(), LinkError> {
        let record = self.record(model)?;
        let _permit = self.texts.acquire().await;
        match self.backend.fetch_text(&record).await {
            Ok(bundle) => pomona_dispatch::send_last(send, &bundle).await,
            // The reset of the stream tells the node.
            Err(failure) => Err(LinkError::Closed(failure.to_string())),
        }
    }

    async fn send_kv_verdict(&self, request: KvRequest, mut send: FrameSender) -> Result<(), LinkError> {
        let state = self.backend.replica.known();
        let verdict =
            crate::transfers::kv_permits::verdict(&state, &self.backend.sessions, self.node, request).await;
        let json = serde_json::to_vec(&verdict).map_err(|error| LinkError::Closed(error.to_string()))?;
        send.send_bytes(&json).await?;
        send.finish();
        Ok(())
    }

    /// Like [`check`](Self::check), for a model that takes text: the other fields must agree with the text request.
    fn check_adopted(&self, request: &Request) -> Result<(), Failure> {
        let agrees = |text: &TextRequest| {
            text.digests.is_adopted()
                && (&text.model, &text.digests) == (&request.model, &request.digests)
                && (text.class, text.max_tokens) == (request.class, request.max_tokens)
                && request.prompt.is_empty()
                && request.images.is_empty()
                && request.resume.is_empty()
        };
        match request.task.text().filter(|text| agrees(text)) {
            Some(text) => self.check_text(text),
            None => {
                let why = "the text request is missing or does not match the generation";
                Err(Failure::invalid("", InvalidCode::InvalidValue, why))
            }
        }
    }

    /// Like [`check`](Self::check), for a text request. The replicated log decides whether it may go to a cloud.
    fn check_text(&self, ask: &TextRequest) -> Result<(), Failure> {
        let model = self.backend.model(ask.model.as_str());
        let is_replaced = self.backend.replica.known().is_replaced(&ask.model, &ask.digests);
        let Some(record) = model.filter(|record| record.digests == ask.digests || is_replaced) else {
            return Err(Failure::unknown_model(ask.model.as_str()));
        };
        let parts = match &ask.prompt {
            TextPrompt::Chat(messages) => messages.len(),
            TextPrompt::Text(_) => 1,
        };
        let is_stop = |stop: &String| (1..=limits::STOP_STRING_BYTES).contains(&stop.len());
        let sampling = Sampling {
            temperature: ask.temperature,
            top_p: ask.top_p,
            presence_penalty: ask.presence_penalty,
            frequency_penalty: ask.frequency_penalty,
            ..Sampling::default()
        };
        // Prompts of models that take text cannot be counted here.
        let prompt = if record.digests.is_adopted() { 0 } else { u64::from(ask.prompt_tokens) };
        let length = prompt + u64::from(ask.max_tokens);
        let is_sound = (1..=limits::MESSAGES).contains(&parts)
            && ask.stops.len() <= limits::STOP_STRINGS
            && ask.stops.iter().all(is_stop)
            && sampling.validate().is_ok()
            && length <= u64::from(record.context);
        if is_sound {
            Ok(())
        } else {
            let why = "the request exceeds the limits on messages, stop strings, sampling or context";
            Err(Failure::invalid("", InvalidCode::InvalidValue, why))
        }
    }

    /// Repeats the API's checks of a client's request, as far as token ids allow.
    fn check(&self, request: &Request) -> Result<(), Failure> {
        let model = self.backend.model(request.model.as_str());
        let is_replaced = self.backend.replica.known().is_replaced(&request.model, &request.digests);
        let Some(record) = model.filter(|record| record.digests == request.digests || is_replaced) else {
            return Err(Failure::unknown_model(request.model.as_str()));
        };
        request.check_encoding()?;
        if request.task.stage().is_some() {
            let why = "only a coordinator starts the stages of a prefill";
            return Err(Failure::invalid("", InvalidCode::InvalidValue, why));
        }
        if request.task.text().is_some() || record.digests.is_adopted() {
            return self.check_adopted(request);
        }
        let invalid = |code, why: String| Err(Failure::invalid("", code, why));
        if let Err(error) = request.sampling.validate() {
            return invalid(InvalidCode::InvalidValue, error.to_string());
        }
        let resumed = request.resume.len() as u64;
        let length = match request.task.encoding() {
            Some(encoding) => u64::from(encoding.longest()),
            None => request.prompt.len() as u64 + u64::from(request.max_tokens),
        };
        if length > u64::from(record.context) || resumed > u64::from(request.max_tokens) {
            let why = format!("{length} tokens exceed the context of {}", record.context);
            return invalid(InvalidCode::ContextLengthExceeded, why);
        }
        Ok(())
    }
}

/// Tells a node why it gets no answer. A fetch has no frame for that, so the reset of its stream tells it.
async fn refuse(request: &StreamRequest, failure: Failure, stream: (FrameSender, FrameReceiver)) {
    tracing::debug!(%failure, "refused a node's request");
    if matches!(request, StreamRequest::Run(_) | StreamRequest::Spill(_)) {
        // The node may have left.
        let _ = pomona_dispatch::serve(Err(failure), stream).await;
    }
}
