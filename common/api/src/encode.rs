//! Requests to encoders: embeddings and reranking, by the cluster's engines or by an adopted server.
//!
//! A list is tokenised (`inputs`), split by length (`parts`), and sent as several generations at once (`spread`).
//! Keys, metrics and the usage log see one request.

mod answer;
mod inputs;
mod instruction;
mod parts;
mod request;
mod spread;
mod window;

use std::sync::Arc;
use std::time::Instant;

use axum::body::Body;
use axum::http::{HeaderMap, HeaderValue, Response, header};
use axum::routing::MethodRouter;
use pomona_common::{Class, ClassReason, Failure, Generation, ModelRecord, ModelTask, Pools, RequestId};
use tracing::field::display;
use tracing::{Instrument, Span};

pub(crate) use self::answer::Embedded;
use self::answer::{Outcome, Writer};
pub(crate) use self::request::EmbedRequest;
use self::request::EncodeRequest;
use self::spread::Spread;
use crate::access::{Caller, KeyReservation};
use crate::answers::Answers;
use crate::backend::Backend;
use crate::body::{Lease, RequestBody};
use crate::completions::{begin, class_of, is_promised, random};
use crate::embeddings::EmbeddingsFormat;
use crate::error::{self, Dialect, ErrorReply, Refusal};
use crate::labels::Labels;
use crate::lanes::LANES;
use crate::model_task::{require_task, task_mismatch};
use crate::naming::find_model;
use crate::posted::{Posted, post_route};
use crate::request::{Endpoint, Protocol};
use crate::respond::collect;
use crate::usage::{RequestInfo, Tally};

/// Results up to this size, such as the vector of a query, are formatted without a change of thread.
const INLINE_WRITE_BYTES: usize = 16 * 1024;

/// An HTTP request, apart from its body.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Call<'a> {
    pub(crate) route: &'static str,
    pub(crate) dialect: Dialect,
    /// The endpoint's class, if it serves only one.
    pub(crate) class: Option<Class>,
    pub(crate) caller: &'a Caller,
    pub(crate) headers: &'a HeaderMap,
}

impl<'a> Call<'a> {
    pub(crate) fn of<B>(posted: &'a Posted<B>, route: &'static str, dialect: Dialect) -> Self {
        Self {
            route,
            dialect,
            class: posted.class,
            caller: &posted.caller,
            headers: &posted.headers,
        }
    }
}

type Parsed = Result<(EncodeRequest, Writer), Failure>;

pub(crate) fn embeddings_route<B: Backend>() -> MethodRouter<Arc<B>> {
    route("/v1/embeddings", request::parse_embeddings)
}

pub(crate) fn rerank_route<B: Backend>() -> MethodRouter<Arc<B>> {
    route("/v1/rerank", request::parse_rerank)
}

/// Whether the body of a request to `/v1/rerank` can be understood.
pub(crate) fn check_rerank(body: &[u8]) -> Result<(), Failure> {
    request::parse_rerank(body).map(drop)
}

fn route<B: Backend>(route: &'static str, parse: fn(&[u8]) -> Parsed) -> MethodRouter<Arc<B>> {
    post_route(Dialect::OpenAi, move |posted: Posted<B>, body| async move {
        serve(
            &posted.backend,
            Call::of(&posted, route, Dialect::OpenAi),
            body,
            parse,
        )
        .await
    })
}

/// Answers a request in the format of `/v1/embeddings`.
pub(crate) async fn embeddings<B: Backend>(
    backend: &Arc<B>,
    call: Call<'_>,
    body: RequestBody,
) -> Response<Body> {
    serve(backend, call, body, request::parse_embeddings).await
}

/// Parses a body of `/v1/embeddings`, and returns the model that it names.
pub(crate) fn embeddings_model(body: &[u8]) -> Result<String, Failure> {
    request::parse_embeddings(body).map(|(request, _)| request.completion.model)
}

/// Answers another protocol's request for embeddings. `write` may run on a blocking thread.
pub(crate) async fn embed<B: Backend>(
    backend: &Arc<B>,
    call: Call<'_>,
    body: RequestBody,
    parse: fn(&[u8]) -> Result<EmbedRequest, Failure>,
    write: fn(&Embedded) -> serde_json::Result<Vec<u8>>,
) -> Response<Body> {
    let parse = move |body: &[u8]| request::translated(parse(body)?, write);
    serve(backend, call, body, parse).await
}

async fn serve<B: Backend>(
    backend: &Arc<B>,
    call: Call<'_>,
    body: RequestBody,
    parse: impl FnOnce(&[u8]) -> Parsed + Send + 'static,
) -> Response<Body> {
    let mut labels = Labels::new(RequestId::from_bits(random()));
    let span = labels.span(call.route, call.caller);
    let answered = Box::pin(answer(backend, call, body, parse, &mut labels));
    let response = match answered.instrument(span.clone()).await {
        Ok(json) => {
            let mut response = Response::new(Body::from(json));
            let kind = HeaderValue::from_static("application/json");
            response.headers_mut().insert(header::CONTENT_TYPE, kind);
            response
        }
        Err(refusal) => {
            if let Refusal::Failed(failure @ Failure::Internal { .. }) = &refusal {
                span.in_scope(|| tracing::error!(%failure, "request failed"));
            }
            ErrorReply::from(&refusal).respond(call.dialect)
        }
    };
    labels.attach(response)
}

/// The body of the response.
async fn answer<B: Backend>(
    backend: &Arc<B>,
    call: Call<'_>,
    body: RequestBody,
    parse: impl FnOnce(&[u8]) -> Parsed + Send + 'static,
    labels: &mut Labels,
) -> Result<Vec<u8>, Refusal> {
    let body_bytes = body.len();
    let ((request, writer), lease) = body.parse(parse).await?;
    let lease = lease.fit(&request.completion)?;
    let (model, alias) = find_model(&**backend, &request.completion.model)?;
    let outcome = if model.digests.is_adopted() {
        Box::pin(forward(backend, call, (request, body_bytes, lease), labels)).await?
    } else {
        let admitted = admit(&**backend, call, &request, (model, alias), labels)?;
        Box::pin(encode(&**backend, call, request, admitted, labels)).await?
    };
    if outcome.bytes() <= INLINE_WRITE_BYTES {
        return Ok(writer.write(outcome)?);
    }
    let class = labels.class.map_or(Class::Interactive, |(class, _)| class);
    // A long list has millions of numbers to format.
    let written = LANES.run((class, outcome.bytes()), move || writer.write(outcome));
    Ok(written.await??)
}

/// Passes a request on to an adopted server.
async fn forward<B: Backend>(
    backend: &Arc<B>,
    call: Call<'_>,
    (request, body_bytes, lease): (EncodeRequest, usize, Lease),
    labels: &mut Labels,
) -> Result<Outcome, Refusal> {
    instruction::checked(&request.completion, None)?;
    let endpoint = Endpoint {
        protocol: Protocol::Embeddings,
        class: call.class,
    };
    let asked = (labels.id, endpoint, request.completion, body_bytes, lease);
    let running = begin(backend, asked, call.caller, call.headers, &mut labels.class).await?;
    labels.set_source(&running.source);
    let body = collect(Answers::new(running), &EmbeddingsFormat).await?;
    Ok(Outcome::Forwarded { body, body_bytes })
}

/// A request that its key may make.
struct Admitted {
    model: ModelRecord,
    class: (Class, ClassReason),
    pools: Pools,
    reservation: Option<KeyReservation>,
}

fn admit<B: Backend>(
    backend: &B,
    call: Call<'_>,
    request: &EncodeRequest,
    (model, alias): (ModelRecord, Option<Class>),
    labels: &mut Labels,
) -> Result<Admitted, Refusal> {
    let caller = call.caller;
    caller.may_ask(&model.name)?;
    let mut class = class_of((caller, call.class, alias), call.headers, &request.completion)?;
    if request.is_bulk() && caller.may_be(Class::Batch).is_ok() {
        class = request::bulk_class(class, alias);
    } else if !request.is_bulk() && class.1 == ClassReason::Default {
        // A hot laptop keeps a search, as it keeps an editor's requests.
        class.1 = ClassReason::Client;
    }
    labels.class = Some(class);
    Span::current()
        .record("model", display(&model.name))
        .record("class", display(class.0));
    caller.may_be(class.0)?;
    require_task(&model, request.task())?;
    Ok(Admitted {
        pools: crate::pools::narrowed(caller.reach(), call.headers)?,
        reservation: backend.access().begin(caller, &model.name)?,
        model,
        class,
    })
}

/// Runs a request on the cluster's engines.
async fn encode<B: Backend>(
    backend: &B,
    call: Call<'_>,
    request: EncodeRequest,
    admitted: Admitted,
    labels: &mut Labels,
) -> Result<Outcome, Refusal> {
    let (id, began, key) = (labels.id, Instant::now(), call.caller.key());
    let (model, (class, class_reason)) = (&admitted.model, admitted.class);
    let is_promised = is_promised(backend.slo(class), call.caller, &admitted.pools);
    let refuse = |failure: Failure| {
        let refusal = Refusal::from(failure);
        if refusal.is_outage() && is_promised {
            let usage = backend.usage();
            usage.refused(id, key, &model.name, (class, class_reason), began.elapsed());
        }
        refusal
    };
    let stats = backend.ingress_stats();
    let _permit = stats.permit(class).map_err(refuse)?;
    stats.count(class, class_reason);
    let options = request.options.clone()?;
    let text = backend.text(model).await.map_err(refuse)?;
    let spec = text.encoder().cloned();
    let spec = spec.ok_or_else(|| task_mismatch(model, request.task()))?;
    options.check(&spec)?;
    let lane = (class, request.text_bytes());
    let split =
        move || inputs::tokenize(&text, &request, options.truncate).map(|all| parts::split(&all, class));
    let parts = LANES.run(lane, split).await.map_err(refuse)??;
    let prompt_tokens: u32 = parts.iter().map(parts::Part::tokens).sum();
    if let Some(reservation) = &admitted.reservation {
        reservation.reserve(prompt_tokens.into())?;
    }
    let spread = Spread::new(backend, template(id, call.caller, &admitted), &parts, spec.width);
    let first = spread.start(0).await.map_err(refuse)?;
    labels.set_source(&first.source);
    let info = RequestInfo {
        request: id,
        key,
        model: model.name.clone(),
        class,
        class_reason,
        source: first.source.clone(),
        began,
        prompt_tokens,
        choices: 1,
        slo: backend.slo(class),
        line: call.caller.line(),
    };
    let tally = Tally::new(info, admitted.reservation, stats.clone(), backend.usage().clone());
    let rows = spread.run(first, &tally).await;
    let mut rows = rows.inspect_err(|failure| tally.failed(error::code(failure)))?;
    for row in &mut rows {
        match spec.task {
            ModelTask::Rerank => row.iter_mut().for_each(|logit| *logit = spec.score(*logit)),
            _ => answer::shorten(row, options.dimensions, spec.is_normalized),
        }
    }
    Ok(Outcome::Encoded {
        model: model.name.clone(),
        rows,
        prompt_tokens,
    })
}

/// The fields that all parts of a request share.
fn template(id: RequestId, caller: &Caller, admitted: &Admitted) -> Generation {
    Generation {
        request: id,
        digests: admitted.model.digests.clone(),
        class: admitted.class.0,
        class_reason: admitted.class.1,
        cache_salt: caller.cache_salt(),
        pools: admitted.pools.clone(),
        ..Generation::canary(admitted.model.name.clone())
    }
}
