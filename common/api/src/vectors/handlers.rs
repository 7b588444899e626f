//! Handlers of embeddings and reranking: they admit a request, and run it on engines or forward it.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

use axum::body::Body;
use axum::http::{HeaderMap, HeaderValue, Response, header};
use axum::routing::MethodRouter;
use pomona_common::failure::InvalidCode;
use pomona_common::{Class, ClassReason, Failure, ModelName, RequestId, SamplingDefaults};
use pomona_text::ModelText;
use tracing::{Instrument, Span};

use super::answer::{self, Outcome, Writer};
use super::options::Options;
use super::parts::{self, Part};
use super::request::{self, EmbedRequest, EncodeRequest};
use super::sections::{Remainder, section_inputs};
use super::spread::{PartTemplate, Spread};
use super::summary::Summary;
use super::{inputs, instruction, rerank};
use crate::access::Caller;
use crate::backend::Backend;
use crate::backend::default_model::redial_if_missing;
use crate::backend::fingerprint::fingerprint;
use crate::backend::naming::find_model;
use crate::http::error::{Dialect, ErrorReply, Refusal};
use crate::pipeline::admission::{Admitted, Applicant, Place, Work, admit, class_of};
use crate::pipeline::answers::Answers;
use crate::pipeline::begin::begin;
use crate::pipeline::labels::Labels;
use crate::pipeline::model_task::task_mismatch;
use crate::pipeline::posted::{Posted, post_route};
use crate::pipeline::random::random;
use crate::pipeline::respond::collect;
use crate::protocols::adopted_embeddings::EmbeddingsFormat;
use crate::request::body::{Lease, RequestBody};
use crate::request::completion::{Endpoint, Protocol};
use crate::request::lanes::LANES;
use crate::telemetry::outcome::PendingOutcome;
use crate::telemetry::usage::{RequestInfo, Tally};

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
        Self { route, dialect, class: posted.class, caller: &posted.caller, headers: &posted.headers }
    }
}

type Parsed = Result<(EncodeRequest, Writer), Failure>;

pub(crate) fn embeddings_route<B: Backend>() -> MethodRouter<Arc<B>> {
    route("/v1/embeddings", request::parse_embeddings)
}

pub(crate) fn rerank_route<B: Backend>() -> MethodRouter<Arc<B>> {
    route("/v1/rerank", rerank::parse)
}

pub(crate) fn rerank_v2_route<B: Backend>() -> MethodRouter<Arc<B>> {
    route("/v2/rerank", rerank::parse_v2)
}

/// Whether the body of a request to `/v1/rerank` can be understood.
pub(crate) fn check_rerank(body: &[u8]) -> Result<(), Failure> {
    rerank::parse(body).map(drop)
}

fn route<B: Backend>(route: &'static str, parse: fn(&[u8]) -> Parsed) -> MethodRouter<Arc<B>> {
    post_route(Dialect::OpenAi, move |posted: Posted<B>, body| async move {
        serve(&posted.backend, Call::of(&posted, route, Dialect::OpenAi), body, parse).await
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

/// Answers another protocol's request for embeddings.
pub(crate) async fn embed<B: Backend>(
    backend: &Arc<B>,
    call: Call<'_>,
    body: RequestBody,
    parse: fn(&[u8]) -> Result<EmbedRequest, Failure>,
) -> Response<Body> {
    let parse = move |body: &[u8]| request::translated(parse(body)?);
    serve(backend, call, body, parse).await
}

async fn serve<B: Backend>(
    backend: &Arc<B>,
    call: Call<'_>,
    body: RequestBody,
    parse: impl FnOnce(&[u8]) -> Parsed + Send + 'static,
) -> Response<Body> {
    let outcome = PendingOutcome::new(backend.ingress_stats(), call.caller);
    let mut labels = Labels::new(RequestId::from_bits(random()), outcome);
    let span = labels.span(call.route, call.caller);
    let answered = Box::pin(answer(backend, call, body, parse, &mut labels));
    let response = match answered.instrument(span.clone()).await {
        Ok((body, truncated_inputs)) => {
            let mut response = Response::new(body);
            if let Some(count) = truncated_inputs {
                response.headers_mut().insert("x-pomona-truncated-inputs", HeaderValue::from(count));
            }
            let kind = HeaderValue::from_static("application/json");
            response.headers_mut().insert(header::CONTENT_TYPE, kind);
            response
        }
        Err(refusal) => {
            if let Refusal::Failed(failure) = &refusal
                && failure.is_internal()
            {
                span.in_scope(|| tracing::error!(%failure, "request failed"));
            }
            labels.outcome.set_refused(&refusal);
            ErrorReply::from(&refusal).respond(call.dialect)
        }
    };
    labels.attach(response)
}

/// The body of the response, and the number of cut inputs if that is known.
async fn answer<B: Backend>(
    backend: &Arc<B>,
    call: Call<'_>,
    body: RequestBody,
    parse: impl FnOnce(&[u8]) -> Parsed + Send + 'static,
    labels: &mut Labels,
) -> Result<(Body, Option<usize>), Refusal> {
    let body_bytes = body.len();
    let ((mut request, writer), lease) = body.parse(parse).await?;
    let lease = lease.fit(&request.completion)?;
    if request.is_model_implied {
        request.completion.model = rerank::implied_model(&**backend, call.caller)?;
    }
    redial_if_missing(&**backend, call.caller, &request.completion.model).await;
    let (model, alias) = find_model(&**backend, &call.caller.model_name(&request.completion.model))?;
    if model.digests.is_adopted() {
        let outcome = Box::pin(forward(backend, call, (request, body_bytes, lease), labels)).await?;
        return Ok((write(writer, outcome, labels).await?, None));
    }
    let Call { caller, headers, .. } = call;
    let applicant = Applicant {
        id: labels.id,
        work: Work::Vectors(request.task()),
        caller,
        headers,
        began: Instant::now(),
    };
    Span::current().record("task", "encode");
    let admitted =
        admit(&**backend, applicant, model, || Ok(*labels.class.insert(class_for(call, &request, alias)?)))?;
    let (rows, summary, remainder) = Box::pin(encode(backend, call, request, admitted, labels)).await?;
    let truncated_inputs = summary.truncated_inputs;
    let body = match writer {
        Writer::Vectors(form) if !remainder.sections.is_empty() => {
            remainder.into_body(form, rows, summary, lease)
        }
        writer => {
            drop(remainder);
            write(writer, Outcome::Encoded { rows, summary }, labels).await?
        }
    };
    Ok((body, truncated_inputs))
}

async fn write(writer: Writer, outcome: Outcome, labels: &Labels) -> Result<Body, Failure> {
    let request = labels.id;
    if outcome.bytes() <= INLINE_WRITE_BYTES {
        return writer.write(request, outcome).map(Body::from);
    }
    let class = labels.class.map_or(Class::Interactive, |(class, _)| class);
    // A long list has millions of numbers to format.
    let written = LANES.run((class, outcome.bytes()), move || writer.write(request, outcome));
    written.await?.map(Body::from)
}

/// Passes a request on to an adopted server.
async fn forward<B: Backend>(
    backend: &Arc<B>,
    call: Call<'_>,
    (request, body_bytes, lease): (EncodeRequest, usize, Lease),
    labels: &mut Labels,
) -> Result<Outcome, Refusal> {
    instruction::checked(&request.completion, None)?;
    let endpoint = Endpoint { protocol: Protocol::Embeddings, class: call.class };
    let asked = (labels.id, endpoint, request.completion, body_bytes, lease);
    let mut running = begin(backend, asked, call.caller, call.headers, &mut labels.class).await?;
    running.tally.report_to(&labels.outcome);
    labels.set_source(&running.source, &running.model.name, None);
    let body = collect(Answers::new(running), &EmbeddingsFormat).await?;
    Ok(Outcome::Forwarded { body, body_bytes })
}

/// The class that a request has asked for, or the one that its size suggests.
fn class_for(
    call: Call<'_>,
    request: &EncodeRequest,
    alias: Option<Class>,
) -> Result<(Class, ClassReason), Failure> {
    let mut class = class_of((call.caller, call.class, alias), call.headers, &request.completion)?;
    if request.is_bulk() && call.caller.may_be(Class::Batch).is_ok() {
        class = request::bulk_class(class, alias);
    } else if !request.is_bulk() && class.1 == ClassReason::Default {
        // A hot laptop keeps a search, as it keeps an editor's requests.
        class.1 = ClassReason::Client;
    }
    Ok(class)
}

/// The rows of a list's first section, which for all but the longest lists is the only one, and what follows them.
type Encoded<B> = (Vec<Vec<f32>>, Summary, Remainder<B>);

/// Runs a request on the cluster's engines.
async fn encode<B: Backend>(
    backend: &Arc<B>,
    call: Call<'_>,
    request: EncodeRequest,
    (admitted, Place { reservation, permit }): (Admitted<'_, B>, Place),
    labels: &mut Labels,
) -> Result<Encoded<B>, Refusal> {
    let (model, (class, class_reason)) = (&admitted.model, admitted.class);
    let refuse = |failure: Failure| admitted.refuse(failure);
    let options = request.options.clone()?;
    let text = backend.text(model).await.map_err(refuse)?;
    let spec = text.encoder().cloned();
    let spec = spec.ok_or_else(|| task_mismatch(model, request.task()))?;
    options.check(&spec)?;
    let fingerprint = fingerprint(&model.digests, text.bundle(), &SamplingDefaults::default());
    let tokenized = tokenize(&**backend, call, (&model.name, text), (request, options), class);
    let (mut sections, truncated_inputs) = tokenized.await.map_err(refuse)?;
    let prompt_tokens: u32 = sections.iter().flatten().map(Part::tokens).sum();
    let all_parts: usize = sections.iter().map(Vec::len).sum();
    if let Some(reservation) = &reservation {
        reservation.reserve(prompt_tokens.into())?;
    }
    let template = template(&admitted);
    let parts = sections.pop_front().unwrap_or_default();
    let spread = Spread::new(&**backend, template.clone(), &parts, spec.width);
    let (first, class) = spread.start(0).await.map_err(refuse)?;
    labels.class = Some((class, class_reason));
    labels.set_source(&first.source, &model.name, Some(&fingerprint));
    let info = RequestInfo {
        fingerprint: Some(fingerprint),
        ..admitted.info(first.source.clone(), class, prompt_tokens)
    };
    let mut tally = Tally::new(info, reservation, backend.ingress_stats().clone(), backend.usage().clone());
    tally.report_to(&labels.outcome);
    tally.expect_parts(all_parts);
    let rows = spread.run(first, &tally).await;
    let mut rows = rows.inspect_err(|failure| tally.failed(failure))?;
    answer::finish(&mut rows, &spec, options);
    let summary = Summary {
        request: admitted.id,
        model: model.name.to_string(),
        prompt_tokens,
        truncated_inputs: Some(truncated_inputs),
    };
    let remainder =
        Remainder { backend: backend.clone(), template, spec, options, sections, tally, _permit: permit };
    Ok((rows, summary, remainder))
}

/// The parts of each section, and the number of cut inputs.
async fn tokenize<B: Backend>(
    backend: &B,
    call: Call<'_>,
    (model, text): (&ModelName, Arc<ModelText>),
    (request, options): (EncodeRequest, Options),
    class: Class,
) -> Result<(VecDeque<Vec<Part>>, usize), Failure> {
    let width = text.encoder().map_or(1, |spec| spec.width);
    let per_section = section_inputs(request.inputs().len(), width, call.caller.line().is_some())?;
    let truncate = options.truncate.unwrap_or_else(|| backend.truncates(model));
    let lane = (class, request.text_bytes());
    let split = move || -> Result<(VecDeque<Vec<Part>>, usize), Failure> {
        let inputs = inputs::tokenize(&text, &request, options, truncate)?;
        let mut sections = VecDeque::new();
        for section in inputs.chunks(per_section) {
            sections.push_back(parts::split(section, class));
        }
        Ok((sections, inputs.iter().filter(|input| input.is_cut).count()))
    };
    let mut tokenized = LANES.run(lane, split).await?;
    // The model's setting would not help a request that has decided for itself.
    if options.truncate.is_none()
        && !truncate
        && let Err(Failure::Invalid { message, code: InvalidCode::ContextLengthExceeded, .. }) =
            &mut tokenized
    {
        *message = format!("{message}; `pomona model truncate {model} on` makes that the model's default");
        if backend.ingress_stats().note_length_refusal(model, pomona_clocks::wall_s()) {
            tracing::warn!(
                reason = message.as_str(),
                "refused a long input; logged once a minute for each model"
            );
        }
    }
    tokenized
}

fn template<B: Backend>(admitted: &Admitted<'_, B>) -> PartTemplate {
    let is_guessed = admitted.class == (Class::Batch, ClassReason::Default);
    let may_be_background = is_guessed && admitted.caller.may_be(Class::Background).is_ok();

    let mut request = admitted.request(&admitted.model);
    request.hints.has_background_share = may_be_background && !request.hints.is_job_line;
    PartTemplate { request, may_be_background }
}
