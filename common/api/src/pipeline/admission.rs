//! Admits a request for answers, vectors or a count: checks the model and class against the key, and gives a [`Place`].

use std::time::Instant;

use axum::http::HeaderMap;
use pomona_common::failure::InvalidCode;
use pomona_common::policy::class::{self, classify};
use pomona_common::{
    AnswerSource, Class, ClassReason, Failure, Hints, ModelRecord, ModelTask, NodeId, Pools, Request,
    RequestId,
};
use tracing::Span;
use tracing::field::display;

use crate::access::pools::{named_nodes, narrowed};
use crate::access::{Caller, KeyReservation};
use crate::backend::{Backend, caller_id, origin_of};
use crate::http::error::Refusal;
use crate::pipeline::model_task::require_task;
use crate::request::completion::CompletionRequest;
use crate::telemetry::caller_semaphore::CallerPermit;
use crate::telemetry::usage::RequestInfo;

/// What a request asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Work {
    Answers,
    Vectors(ModelTask),
    /// Only the prompt's tokens. No machine computes for it, and nothing records it.
    Count,
}

/// A request before its admission.
#[derive(Clone, Copy)]
pub(crate) struct Applicant<'a> {
    pub(crate) id: RequestId,
    pub(crate) work: Work,
    pub(crate) caller: &'a Caller,
    pub(crate) headers: &'a HeaderMap,
    pub(crate) began: Instant,
}

/// A request that its key may make.
pub(crate) struct Admitted<'a, B> {
    backend: &'a B,
    pub(crate) id: RequestId,
    pub(crate) caller: &'a Caller,
    pub(crate) model: ModelRecord,
    pub(crate) class: (Class, ClassReason),
    pub(crate) pools: Pools,
    pub(crate) only_nodes: Vec<NodeId>,
    began: Instant,
    /// Whether a refusal misses the SLO. A request that rules machines out is promised none, and a batch line runs again.
    is_promised: bool,
}

/// What a request holds until its end.
pub(crate) struct Place {
    pub(crate) reservation: Option<KeyReservation>,
    pub(crate) permit: CallerPermit,
}

/// The order of the checks decides between 403, 400 and 429, so `class` runs only for a model that the key may use.
pub(crate) fn admit<'a, B: Backend>(
    backend: &'a B,
    Applicant { id, work, caller, headers, began }: Applicant<'a>,
    model: ModelRecord,
    class: impl FnOnce() -> Result<(Class, ClassReason), Failure>,
) -> Result<(Admitted<'a, B>, Place), Refusal> {
    caller.may_ask(&model.name)?;
    let (class, reason) = class()?;
    let is_recorded = work != Work::Count;
    if is_recorded {
        Span::current().record("model", display(&model.name)).record("class", display(class));
        caller.may_be(class)?;
    }
    let (pools, only_nodes) = match work {
        Work::Answers => (narrowed(caller.reach(), headers)?, named_nodes(headers)?),
        Work::Vectors(task) => {
            require_task(&model, task)?;
            (narrowed(caller.reach(), headers)?, Vec::new())
        }
        Work::Count => (caller.reach(), Vec::new()),
    };
    let reservation = backend.access().begin(caller, &model.name)?;

    let may_go_anywhere = only_nodes.is_empty() && pools == caller.reach();
    let is_promised = is_recorded && may_go_anywhere && backend.slo(class).ttft_ms > 0 && !caller.is_line();
    let admitted = Admitted {
        backend,
        id,
        caller,
        model,
        class: (class, reason),
        pools,
        only_nodes,
        began,
        is_promised,
    };

    let (stats, caller) = (backend.ingress_stats(), caller_id(backend, caller));
    let permit = match work {
        Work::Answers => stats.answer_permit(class, reason, caller),
        Work::Vectors(_) | Work::Count => stats.permit(class, caller),
    };
    let permit = permit.map_err(|failure| admitted.refuse(failure))?;
    if is_recorded {
        stats.count(class, reason);
        tracing::debug!(reason = reason.as_str(), "request admitted");
    }
    Ok((admitted, Place { reservation, permit }))
}

impl<B: Backend> Admitted<'_, B> {
    /// Records a refusal that misses the SLO.
    pub(crate) fn refuse(&self, refusal: impl Into<Refusal>) -> Refusal {
        let refusal = refusal.into();
        if refusal.is_outage() && self.is_promised {
            let usage = self.backend.usage();
            usage.refused(self.id, self.caller.key(), &self.model.name, self.class, self.began.elapsed());
        }
        refusal
    }

    /// A request for a version of the model, with all that follows from its caller, and without a prompt.
    pub(crate) fn request(&self, version: &ModelRecord) -> Request {
        let (origin, is_job_line) = (origin_of(self.backend, self.caller), self.caller.is_line());
        Request {
            id: self.id,
            digests: version.digests.clone(),
            class: self.class.0,
            class_reason: self.class.1,
            cache_salt: self.caller.cache_salt(),
            pools: self.pools.clone(),
            hints: Hints {
                excluded: self.caller.line().map_or_default(|line| line.excluded()),
                only_nodes: self.only_nodes.clone(),
                origin,
                ingress: self.backend.own_node().filter(|_| origin.is_none() && !is_job_line),
                is_job_line,
                ..Hints::default()
            },
            ..Request::new(version.name.clone())
        }
    }

    /// The record of a request with one answer, which `source` has accepted in `class`.
    pub(crate) fn info(&self, source: AnswerSource, class: Class, prompt_tokens: u32) -> RequestInfo {
        RequestInfo {
            request: self.id,
            key: self.caller.key(),
            model: self.model.name.clone(),
            class,
            class_reason: self.class.1,
            source,
            began: self.began,
            prompt_tokens,
            choices: 1,
            slo: self.backend.slo(class),
            line: self.caller.line(),
            fingerprint: None,
            sampling: None,
        }
    }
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
    let hints = class::Hints {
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
