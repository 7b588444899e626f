//! Handlers that all protocols share: they parse a body by its protocol, and send it through the pipeline.

use std::sync::Arc;
use std::time::Instant;

use axum::body::Body;
use axum::http::{HeaderMap, Response, StatusCode};
use pomona_common::failure::InvalidCode;
use pomona_common::{Class, ClassReason, Failure, ModelRecord, RequestId};
use serde_json::{Value, json};
use tracing::Instrument;

use crate::access::Caller;
use crate::access::response_store::CallerStore;
use crate::backend::Backend;
use crate::backend::default_model::{find_model_for, redial_if_missing};
use crate::http::error::{self, Dialect, ErrorReply, Refusal};
use crate::pipeline::admission::{Applicant, Work, admit};
use crate::pipeline::begin::{begin, sampling_for};
use crate::pipeline::fill;
use crate::pipeline::labels::Labels;
use crate::pipeline::random::random;
use crate::pipeline::resolve::{Resolved, resolve};
use crate::pipeline::respond::{Format, respond};
use crate::pipeline::running::with_unseen_images;
use crate::protocols::adopted_embeddings::{self, EmbeddingsFormat};
use crate::protocols::chat::{ChatFormat, parse_chat, parse_text};
use crate::protocols::messages::{self, MessagesFormat};
use crate::protocols::{infill, ollama, responses};
use crate::request::body::RequestBody;
use crate::request::client;
use crate::request::completion::{CompletionRequest, Endpoint, Protocol};
use crate::request::lanes::LANES;
use crate::telemetry::outcome::PendingOutcome;

/// Answers a request for completions.
pub(crate) async fn complete<B: Backend>(
    backend: &Arc<B>,
    endpoint: Endpoint,
    caller: &Caller,
    headers: &HeaderMap,
    body: RequestBody,
) -> Response<Body> {
    if client::wants_prompt(headers) {
        return Box::pin(show_prompt(backend, endpoint.protocol, caller, headers, body)).await;
    }
    let outcome = PendingOutcome::new(backend.ingress_stats(), caller);
    let labels = Labels::new(RequestId::from_bits(random()), outcome);
    let span = labels.span(endpoint.protocol.path(), caller);
    let response = complete_request(backend, (labels, endpoint), caller, headers, body);
    response.instrument(span).await
}

async fn complete_request<B: Backend>(
    backend: &Arc<B>,
    (mut labels, endpoint): (Labels, Endpoint),
    caller: &Caller,
    headers: &HeaderMap,
    body: RequestBody,
) -> Response<Body> {
    let dialect = endpoint.protocol.dialect();
    let (store, body_bytes) = (backend.access().responses(caller), body.len());
    let body = body.expanding(endpoint.protocol == Protocol::Responses);
    let parsed = body.parse(move |body| parse(endpoint.protocol, body, &store));
    let parsed =
        parsed.await.and_then(|((request, format), lease)| Ok((lease.fit(&request)?, request, format)));
    let begun = match parsed {
        Ok((lease, mut request, format)) => {
            request.stream &= !caller.is_line();
            request.wants_progress = client::wants_progress(headers);
            client::use_fallback_model(&**backend, &mut request, headers);
            client::read_omitted_thinking(&mut request, headers);
            client::drop_forbidden_tier(&mut request, caller);
            let asked = (labels.id, endpoint, request, body_bytes, lease);
            let begun = begin(backend, asked, caller, headers, &mut labels.class).await;
            begun.map(|running| (running, format))
        }
        Err(failure) => Err(failure.into()),
    };
    let response = match begun {
        Ok((mut running, mut format)) => {
            running.request.format_size = format.accept();
            running.lease.shrink_to(&running.request);
            running.tally.report_to(&labels.outcome);
            labels.set_source(
                &running.source,
                &running.model.name,
                running.tally.fingerprint(&running.source),
            );
            respond(running, format, dialect).await
        }
        Err(refusal) => {
            if let Refusal::Failed(failure) = &refusal
                && failure.is_internal()
            {
                tracing::error!(%failure, "request failed");
            }
            labels.outcome.set_refused(&refusal);
            ErrorReply::from(&refusal).respond(dialect)
        }
    };
    labels.attach(response)
}

/// A body as a request, with the format of its answer.
pub(crate) fn parse(
    protocol: Protocol,
    body: &[u8],
    store: &CallerStore,
) -> Result<(CompletionRequest, Box<dyn Format>), Failure> {
    let format = |format| Box::new(format) as Box<dyn Format>;
    Ok(match protocol {
        Protocol::Chat => (parse_chat(body)?, format(ChatFormat::new(true))),
        Protocol::Text => (parse_text(body)?, format(ChatFormat::new(false))),
        Protocol::Embeddings => (adopted_embeddings::parse(body)?, Box::new(EmbeddingsFormat)),
        Protocol::Messages => (messages::parse(body)?, Box::new(MessagesFormat::default())),
        Protocol::OllamaChat => {
            let (request, format) = ollama::parse_chat(body)?;
            (request, Box::new(format))
        }
        Protocol::OllamaGenerate => {
            let (request, format) = ollama::parse_generate(body)?;
            (request, Box::new(format))
        }
        Protocol::Infill => {
            let (request, format) = infill::parse(body)?;
            (request, Box::new(format))
        }
        Protocol::Responses => {
            let (request, format) = responses::parse(body, store)?;
            (request, Box::new(format))
        }
    })
}

/// Counts the tokens of a prompt, for clients of Anthropic's messages.
pub(crate) async fn count_tokens<B: Backend>(
    backend: &Arc<B>,
    caller: &Caller,
    headers: &HeaderMap,
    body: RequestBody,
) -> Response<Body> {
    if client::wants_prompt(headers) {
        return show_prompt(backend, Protocol::Messages, caller, headers, body).await;
    }
    let count = async {
        let (_, request, resolved) =
            only_resolve(&**backend, Protocol::Messages, caller, headers, body).await?;
        let tokens: u32 = resolved.prompts.iter().map(|prompt| prompt.tokens).sum();
        let unseen = request.image_notes - resolved.images();
        Ok(with_unseen_images(json!({ "input_tokens": tokens }), unseen))
    };
    let counted: Result<Value, Refusal> = count.await;
    match counted {
        Ok(body) => error::json_response(StatusCode::OK, &body),
        Err(Refusal::TooLong { tokens, .. }) => {
            error::json_response(StatusCode::OK, &json!({ "input_tokens": tokens }))
        }
        Err(refusal) => ErrorReply::from(&refusal).respond(Dialect::Anthropic),
    }
}

/// Answers with the text that the model would read, and runs nothing.
async fn show_prompt<B: Backend>(
    backend: &Arc<B>,
    protocol: Protocol,
    caller: &Caller,
    headers: &HeaderMap,
    body: RequestBody,
) -> Response<Body> {
    let show = async {
        let (model, request, resolved) = only_resolve(&**backend, protocol, caller, headers, body).await?;
        let (_, fingerprint) = sampling_for(&**backend, &request, &model, &resolved);
        let Some(text) = resolved.text else {
            let why = format!("`{}` runs on an adopted server, which renders its prompts itself", model.name);
            return Err(Failure::invalid(client::SHOW_PROMPT_HEADER, InvalidCode::Unsupported, why).into());
        };
        let lane = (Class::Background, resolved.prompts.iter().map(|prompt| 4 * prompt.ids.len()).sum());
        let render = move || -> Value {
            let prompts = resolved.prompts.iter();
            prompts
                .map(|prompt| json!({ "text": text.text_of(&prompt.ids), "tokens": prompt.tokens }))
                .collect()
        };
        let prompts = LANES.run(lane, render).await?;
        Ok::<_, Refusal>(
            json!({ "model": model.name, "system_fingerprint": fingerprint, "prompts": prompts }),
        )
    };
    match show.await {
        Ok(body) => error::json_response(StatusCode::OK, &body),
        Err(refusal) => ErrorReply::from(&refusal).respond(protocol.dialect()),
    }
}

/// Takes a request as far as its token ids, within the limits of its key.
async fn only_resolve<B: Backend>(
    backend: &B,
    protocol: Protocol,
    caller: &Caller,
    headers: &HeaderMap,
    body: RequestBody,
) -> Result<(ModelRecord, CompletionRequest, Resolved), Refusal> {
    let (store, body_bytes) = (backend.access().responses(caller), body.len());
    let body = body.expanding(protocol == Protocol::Responses);
    let ((mut request, _), lease) = body.parse(move |body| parse(protocol, body, &store)).await?;
    let mut lease = lease.fit(&request)?;
    client::use_fallback_model(backend, &mut request, headers);
    client::read_omitted_thinking(&mut request, headers);
    lease.shrink_to(&request);
    let request = fill::with_model(backend, caller, request).await?;
    redial_if_missing(backend, caller, &request.model).await;
    let (model, _) = find_model_for(backend, caller, &request.model)?;
    let applicant =
        Applicant { id: RequestId::from_bits(0), work: Work::Count, caller, headers, began: Instant::now() };
    let (admitted, _place) =
        admit(backend, applicant, model, || Ok((Class::Background, ClassReason::Endpoint)))?;
    let model = admitted.model;
    let lane = (Class::Background, body_bytes + request.stored_bytes);
    let (request, resolved) = resolve(backend, request, &model, lane, caller, false).await?;
    Ok((model, request, resolved))
}
