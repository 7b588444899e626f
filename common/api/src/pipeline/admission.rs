//! Admits a request: finds its model and class, checks them against its key, and starts its answers.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::http::HeaderMap;
use pomona_common::failure::InvalidCode;
use pomona_common::policy::class::{Hints, classify};
use pomona_common::policy::cloud::SPILLED_HEADER;
use pomona_common::{Class, ClassReason, Failure, ModelRecord, Pools, RequestId, Sampling, Slo};
use pomona_text::ModelText;
use tracing::Span;
use tracing::field::display;

use crate::access::Caller;
use crate::access::pools::{named_nodes, narrowed};
use crate::backend::default_model::{find_model_for, redial_if_missing};
use crate::backend::fingerprint::fingerprint;
use crate::backend::{Backend, caller_id, origin_of};
use crate::http::error::Refusal;
use crate::pipeline::answer_plan::starter;
use crate::pipeline::fill;
use crate::pipeline::prewarm::{self, Prewarm};
use crate::pipeline::resolve::resolve;
use crate::pipeline::running::Running;
use crate::pipeline::start::{Prepared, Start};
use crate::request::body::Lease;
use crate::request::completion::{CompletionRequest, Endpoint};
use crate::telemetry::caller_semaphore::CallerPermit;
use crate::telemetry::reported::Reported;
use crate::telemetry::usage::Tally;

/// Longest time for which a request waits for a newer version's tokenizer. Without it, this machine answers.
const NEWER_VERSION_TIMEOUT: Duration = Duration::from_secs(5);

/// The model and class of a request, if the caller may have both.
fn authorize<B: Backend>(
    backend: &B,
    (endpoint, request): (Endpoint, &CompletionRequest),
    caller: &Caller,
    headers: &HeaderMap,
    classified: &mut Option<(Class, ClassReason)>,
) -> Result<(ModelRecord, (Class, ClassReason)), Refusal> {
    let (model, alias) = find_model_for(backend, caller, &request.model)?;
    caller.may_ask(&model.name)?;
    let hinted = class_of((caller, endpoint.class, alias), headers, request)?;
    let (class, reason) = fill::class(request, caller, hinted);
    *classified = Some((class, reason));
    Span::current().record("model", display(&model.name)).record("class", display(class));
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
    redial_if_missing(&**backend, caller, &request.model).await;
    let (model, (class, class_reason)) =
        authorize(&**backend, (endpoint, &request), caller, headers, classified)?;
    let (pools, only_nodes) = (narrowed(caller.reach(), headers)?, named_nodes(headers)?);
    let reservation = backend.access().begin(caller, &model.name)?;
    let is_promised = only_nodes.is_empty() && is_promised(backend.slo(class), caller, &pools);
    let note_refusal = |refusal: &Refusal| {
        if refusal.is_outage() && is_promised {
            backend.usage().refused(id, caller.key(), &model.name, (class, class_reason), began.elapsed());
        }
    };
    let ingress_stats = backend.ingress_stats();
    let permit = admit(&**backend, caller, class, class_reason).inspect_err(note_refusal)?;
    let lane = (class, body_bytes + request.stored_bytes);
    let may_prewarm = prewarm::may_follow(&request, class, headers);
    let prepare = async |request, model: ModelRecord| {
        let (request, resolved) = resolve(&**backend, request, &model, lane, caller, may_prewarm).await?;
        let (sampling, fingerprint) =
            sampling_for(&**backend, &request, &model, resolved.text.as_deref()).await;
        Ok::<_, Refusal>(Prepared { model, request, resolved, sampling, fingerprint })
    };
    let newer = backend.newer_version(&model).map(|listed| unless_late(prepare(request.clone(), listed)));
    let prepared = prepare(request, model.clone()).await.inspect_err(note_refusal)?;
    lease.shrink_to(&prepared.request);
    let mut start = Start {
        prepared,
        id,
        class: (class, class_reason),
        caller,
        origin: origin_of(&**backend, caller),
        own_node: backend.own_node(),
        pools,
        only_nodes: &only_nodes,
        is_spilled: headers.contains_key(SPILLED_HEADER),
        longest: u32::MAX,
    };
    let (streams, plans) =
        start.generate(&**backend, reservation.as_ref(), newer).await.inspect_err(note_refusal)?;
    let asked = start.info(&**backend, (&streams, &plans), began);
    let unseen_images = start.unseen_images(&streams);
    let Prepared { model, request, resolved, .. } = start.prepared;
    Ok(Running {
        waits: backend.slo(class).queue_bound().wait,
        timeouts: backend.timeouts(),
        _permit: permit,
        lease,
        reports: reporter(backend.clone()),
        id,
        request,
        prompts: resolved.prompts,
        new_turns: BTreeSet::new(),
        unseen_images,
        began,
        ingress_stats: ingress_stats.clone(),
        created_s: pomona_clocks::wall_s(),
        class,
        source: asked.source.clone(),
        model,
        text: resolved.text,
        streams,
        plans,
        start: starter(backend.clone()),
        prewarm: resolved.renderer.map(|renderer| Prewarm::new(backend.clone(), renderer, lane.1)),
        tally: Tally::new(asked, reservation, ingress_stats.clone(), backend.usage().clone()),
    })
}

/// The request for a model's newer version, if that is ready in time.
async fn unless_late(newer: impl Future<Output = Result<Prepared, Refusal>>) -> Option<Prepared> {
    tokio::time::timeout(NEWER_VERSION_TIMEOUT, newer).await.ok()?.ok()
}

/// Gives a request its place among the concurrent ones, and counts it.
fn admit(
    backend: &impl Backend,
    caller: &Caller,
    class: Class,
    reason: ClassReason,
) -> Result<CallerPermit, Refusal> {
    let stats = backend.ingress_stats();
    let permit = stats.answer_permit(class, reason, caller_id(backend, caller))?;
    stats.count(class, reason);
    tracing::debug!(reason = reason.as_str(), "request admitted");
    Ok(permit)
}

/// Whether a refusal misses the SLO. A request that rules machines out is promised none, and a batch line runs again.
pub(crate) fn is_promised(slo: Slo, caller: &Caller, pools: &Pools) -> bool {
    slo.ttft_ms > 0 && *pools == caller.reach() && !caller.is_line()
}

/// Sampling for the cluster's engines, and the fingerprint of the version whose defaults it has. Other servers get the
/// client's fields alone, and apply their own defaults.
pub(crate) async fn sampling_for<B: Backend>(
    backend: &B,
    request: &CompletionRequest,
    model: &ModelRecord,
    text: Option<&ModelText>,
) -> (Sampling, Option<String>) {
    let (mut sampling, fingerprint) = match text {
        None => (request.sampling.clone(), None),
        Some(text) => {
            let own = backend.own_sampling(model).await;
            let fingerprint = own.as_ref().map(|own| fingerprint(&model.digests, text.bundle(), own));
            let defaults = backend.sampling_overrides(&model.name).or(own.unwrap_or_default());
            (request.sampling_with(&defaults), fingerprint)
        }
    };
    if fill::is_fill(request) && !request.said.contains_key("temperature") {
        sampling.temperature = sampling.temperature.min(fill::TEMPERATURE);
    }
    (sampling, fingerprint)
}

fn reporter<B: Backend>(backend: Arc<B>) -> Box<dyn Fn() -> Vec<Reported> + Send + Sync> {
    Box::new(move || backend.reports())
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
