//! Starts generations for requests.

mod start;

use std::sync::Arc;
use std::time::Instant;

use axum::body::Body;
use axum::http::{HeaderMap, Response, StatusCode};
use pomona_common::policy::class::{Hints, classify};
use pomona_common::policy::cloud::SPILLED_HEADER;
use pomona_common::protocol::failure::InvalidCode;
use pomona_common::{
    AnswerSource, Class, ClassReason, Failure, ModelRecord, NodeId, Pools, Request, RequestId, Sampling, Slo,
};
use serde_json::json;
use tracing::field::display;
use tracing::{Instrument, Span};

use self::start::Start;
use crate::access::Caller;
use crate::backend::{Backend, GenerationStream, Reported};
use crate::body::{Lease, RequestBody};
use crate::chat::{ChatFormat, parse_chat, parse_text};
use crate::embeddings::{self, EmbeddingsFormat};
use crate::error::{Dialect, ErrorReply, Refusal};
use crate::labels::Labels;
use crate::messages::{self, MessagesFormat};
use crate::naming::find_model;
use crate::request::{CompletionRequest, Endpoint, Protocol};
use crate::resolve::resolve;
use crate::respond::{Format, respond};
use crate::responses::CallerStore;
use crate::running::{Resuming, Running};
use crate::usage::Tally;
use crate::{error, fill, infill, responses};

/// Answers a request for completions.
pub(crate) async fn complete<B: Backend>(
    backend: &Arc<B>,
    endpoint: Endpoint,
    caller: &Caller,
    headers: &HeaderMap,
    body: RequestBody,
) -> Response<Body> {
    let labels = Labels::new(RequestId::from_bits(random()));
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
    let parsed = parsed
        .await
        .and_then(|((request, format), lease)| Ok((lease.fit(&request)?, request, format)));
    let begun = match parsed {
        Ok((lease, mut request, format)) => {
            request.stream &= !caller.is_line();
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
            labels.set_source(&running.source);
            respond(running, format, dialect).await
        }
        Err(refusal) => {
            if let Refusal::Failed(failure @ Failure::Internal { .. }) = &refusal {
                tracing::error!(%failure, "request failed");
            }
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
        Protocol::Embeddings => (embeddings::parse(body)?, Box::new(EmbeddingsFormat)),
        Protocol::Messages => (messages::parse(body)?, Box::new(MessagesFormat::default())),
        Protocol::OllamaChat => {
            let (request, format) = crate::ollama::parse_chat(body)?;
            (request, Box::new(format))
        }
        Protocol::OllamaGenerate => {
            let (request, format) = crate::ollama::parse_generate(body)?;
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
    body: RequestBody,
) -> Response<Body> {
    let count = async {
        let lane = (Class::Background, body.len());
        let (request, mut lease) = body.parse(messages::parse).await?;
        lease.shrink_to(&request);
        let (model, _) = find_model(&**backend, &request.model)?;
        caller.may_ask(&model.name)?;
        let _ticket = backend.access().begin(caller, &model.name)?;
        let _permit = backend.ingress_stats().permit(Class::Background)?;
        let (_, resolved) = resolve(&**backend, request, &model, lane).await?;
        Ok(resolved.prompts.iter().map(|prompt| prompt.tokens).sum())
    };
    let counted: Result<u32, Refusal> = count.await;
    match counted {
        Ok(tokens) => error::json_response(StatusCode::OK, &json!({ "input_tokens": tokens })),
        Err(Refusal::TooLong { tokens, .. }) => {
            error::json_response(StatusCode::OK, &json!({ "input_tokens": tokens }))
        }
        Err(refusal) => ErrorReply::from(&refusal).respond(Dialect::Anthropic),
    }
}

/// The model and class of a request, if the caller may have both.
fn authorize<B: Backend>(
    backend: &B,
    (endpoint, request): (Endpoint, &CompletionRequest),
    caller: &Caller,
    headers: &HeaderMap,
    classified: &mut Option<(Class, ClassReason)>,
) -> Result<(ModelRecord, (Class, ClassReason)), Refusal> {
    let (model, alias) = find_model(backend, &request.model)?;
    caller.may_ask(&model.name)?;
    let hinted = class_of((caller, endpoint.class, alias), headers, request)?;
    let (class, reason) = fill::class(request, caller, hinted);
    *classified = Some((class, reason));
    Span::current()
        .record("model", display(&model.name))
        .record("class", display(class));
    caller.may_be(class)?;
    Ok((model, (class, reason)))
}

/// Starts the answers; `classified` is what is known of the class, also when nothing comes of it.
pub(crate) async fn begin<B: Backend>(
    backend: &Arc<B>,
    (id, endpoint, request, body_bytes, mut lease): (RequestId, Endpoint, CompletionRequest, usize, Lease),
    caller: &Caller,
    headers: &HeaderMap,
    classified: &mut Option<(Class, ClassReason)>,
) -> Result<Running, Refusal> {
    let began = Instant::now();
    let request = fill::with_model(&**backend, caller, request).await?;
    let (model, (class, class_reason)) =
        authorize(&**backend, (endpoint, &request), caller, headers, classified)?;
    let pools = crate::pools::narrowed(caller.reach(), headers)?;
    let reservation = backend.access().begin(caller, &model.name)?;
    let is_promised = is_promised(backend.slo(class), caller, &pools);
    let note_refusal = |refusal: &Refusal| {
        if refusal.is_outage() && is_promised {
            let (usage, class) = (backend.usage(), (class, class_reason));
            usage.refused(id, caller.key(), &model.name, class, began.elapsed());
        }
    };
    let ingress_stats = backend.ingress_stats();
    let permit = ingress_stats.permit(class);
    let permit = permit.map_err(Refusal::from).inspect_err(note_refusal)?;
    ingress_stats.count(class, class_reason);
    tracing::debug!(reason = class_reason.as_str(), "request admitted");
    let lane = (class, body_bytes + request.stored_bytes);
    let resolved = resolve(&**backend, request, &model, lane).await;
    let (request, resolved) = resolved.inspect_err(note_refusal)?;
    lease.shrink_to(&request);
    let mut start = Start {
        sampling: sampling_for(&**backend, &request, &model).await,
        id,
        request: &request,
        resolved: &resolved,
        model: &model,
        class: (class, class_reason),
        caller,
        pools,
        is_spilled: headers.contains_key(SPILLED_HEADER),
        longest: u32::MAX,
    };
    let streams = start.generate(&**backend, reservation.as_ref()).await;
    let (streams, first_work) = streams.inspect_err(note_refusal)?;
    let asked = start.info(&streams, began, backend.slo(class));
    Ok(Running {
        waits: backend.slo(class).queue_bound().wait,
        timeouts: backend.timeouts(),
        _permit: permit,
        lease,
        reports: reporter(backend.clone()),
        id,
        request,
        prompts: resolved.prompts,
        began,
        ingress_stats: ingress_stats.clone(),
        created_s: pomona_clocks::wall_s(),
        class,
        source: asked.source.clone(),
        model,
        text: resolved.text,
        streams,
        first_work,
        resume: resumer(backend.clone()),
        tally: Tally::new(asked, reservation, ingress_stats.clone(), backend.usage().clone()),
    })
}

/// Whether a refusal misses the SLO. A request that rules machines out is promised none, and a batch line runs again.
pub(crate) fn is_promised(slo: Slo, caller: &Caller, pools: &Pools) -> bool {
    slo.ttft_ms > 0 && *pools == caller.reach() && !caller.is_line()
}

/// Sampling for the cluster's engines. Other servers get the client's fields alone, and apply their own defaults.
async fn sampling_for<B: Backend>(backend: &B, request: &CompletionRequest, model: &ModelRecord) -> Sampling {
    let mut sampling = match model.digests.is_adopted() {
        true => request.sampling.clone(),
        false => request.sampling_with(&backend.sampling_defaults(model).await),
    };
    if fill::is_fill(request) && !request.said.contains_key("temperature") {
        sampling.temperature = sampling.temperature.min(fill::TEMPERATURE);
    }
    sampling
}

fn reporter<B: Backend>(backend: Arc<B>) -> Box<dyn Fn() -> Vec<Reported> + Send + Sync> {
    Box::new(move || backend.reports())
}

fn resumer<B: Backend>(backend: Arc<B>) -> Box<dyn Fn(Request) -> Resuming + Send + Sync> {
    // The response's body is polled outside the request's span.
    let span = Span::current();
    Box::new(move |work| {
        let backend = backend.clone();
        let for_clouds = Err("a cloud cannot continue a partial response");
        Box::pin(async move { backend.generate(work, for_clouds).await }.instrument(span.clone()))
    })
}

fn first_source(streams: &[GenerationStream]) -> AnswerSource {
    let source = streams.first().map(|stream| stream.source.clone());
    source.unwrap_or(AnswerSource::Node(NodeId::from_bits(0)))
}

pub(crate) fn class_of(
    (caller, endpoint, alias): (&Caller, Option<Class>, Option<Class>),
    headers: &HeaderMap,
    request: &CompletionRequest,
) -> Result<(Class, ClassReason), Failure> {
    if caller.is_line() {
        return Ok((Class::Batch, ClassReason::Endpoint));
    }
    let header = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
    let hints = Hints {
        key: caller.terms().and_then(|terms| terms.class),
        class: header("x-pomona-class"),
        priority: header("x-smg-priority"),
        service_tier: request.service_tier.as_deref(),
        endpoint,
        app: header("x-app"),
        user_agent: header("user-agent"),
        alias,
    };
    classify(hints)
        .map_err(|unknown| Failure::invalid("x-pomona-class", InvalidCode::InvalidValue, unknown.to_string()))
}

/// 128 random bits; all zero only if the system has no randomness at all.
pub(crate) fn random() -> u128 {
    let mut bytes = [0; 16];
    let _ = getrandom::fill(&mut bytes);
    u128::from_le_bytes(bytes)
}
