//! Takes a request for answers from its admission to its running streams.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::http::HeaderMap;
use pomona_common::policy::cloud::SPILLED_HEADER;
use pomona_common::{Class, ClassReason, ModelRecord, RequestId, Sampling};

use crate::access::Caller;
use crate::backend::Backend;
use crate::backend::default_model::{find_model_for, redial_if_missing};
use crate::backend::fingerprint::fingerprint;
use crate::http::error::Refusal;
use crate::pipeline::admission::{Applicant, Place, Work, admit, class_of};
use crate::pipeline::answer_plan::starter;
use crate::pipeline::fill;
use crate::pipeline::prewarm::{self, Prewarm};
use crate::pipeline::resolve::{Resolved, resolve};
use crate::pipeline::running::Running;
use crate::pipeline::start::{Prepared, Start};
use crate::request::body::Lease;
use crate::request::completion::{CompletionRequest, Endpoint};
use crate::telemetry::reported::Reported;
use crate::telemetry::usage::Tally;

/// Longest time for which a request waits for a newer version's tokenizer. Without it, this machine answers.
const NEWER_VERSION_TIMEOUT: Duration = Duration::from_secs(5);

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
    let (model, alias) = find_model_for(&**backend, caller, &request.model)?;
    let applicant = Applicant { id, work: Work::Answers, caller, headers, began };
    let (admitted, Place { reservation, permit }) = admit(&**backend, applicant, model, || {
        let hinted = class_of((caller, endpoint.class, alias), headers, &request)?;
        Ok(*classified.insert(fill::class(&request, caller, hinted)))
    })?;

    let (class, ingress_stats) = (admitted.class.0, backend.ingress_stats());
    let lane = (class, body_bytes + request.stored_bytes);
    let may_prewarm = prewarm::may_follow(&request, class, headers);
    let prepare = async |request, model: ModelRecord| {
        let (request, resolved) = resolve(&**backend, request, &model, lane, caller, may_prewarm).await?;
        let (sampling, fingerprint) = sampling_for(&**backend, &request, &model, &resolved);
        Ok::<_, Refusal>(Prepared { model, request, resolved, sampling, fingerprint })
    };
    let newer =
        backend.newer_version(&admitted.model).map(|listed| unless_late(prepare(request.clone(), listed)));
    let prepared =
        prepare(request, admitted.model.clone()).await.map_err(|refusal| admitted.refuse(refusal))?;
    lease.shrink_to(&prepared.request);

    let is_spilled = headers.contains_key(SPILLED_HEADER);
    let mut start = Start { prepared, admitted: &admitted, is_spilled, longest: u32::MAX };
    let started = start.generate(&**backend, reservation.as_ref(), newer).await;
    let (streams, plans) = started.map_err(|refusal| admitted.refuse(refusal))?;
    let asked = start.info(&**backend, (&streams, &plans));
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

/// Sampling for the cluster's engines, and the fingerprint of the version whose defaults it has. Other servers get the
/// client's fields alone, and apply their own defaults.
pub(crate) fn sampling_for<B: Backend>(
    backend: &B,
    request: &CompletionRequest,
    model: &ModelRecord,
    resolved: &Resolved,
) -> (Sampling, Option<String>) {
    let (mut sampling, fingerprint) = match &resolved.text {
        None => (request.sampling.clone(), None),
        Some(text) => {
            let own = &resolved.sampling;
            let defaults = backend.sampling_overrides(&model.name).or(own.clone());
            (request.sampling_with(&defaults), Some(fingerprint(&model.digests, text.bundle(), own)))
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
