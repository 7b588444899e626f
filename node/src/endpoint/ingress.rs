//! Answers requests to the node's own endpoint: from the local engine, or from any other node through a coordinator,
//! with failover between them.
//!
//! [`Ingress::generate`] hands a request to `pomona_dispatch`, which holds it while all targets are full and fails its
//! answer over. Whenever that needs a target, it calls back into [`Targets::select`], which `selection` implements.

mod alone;
mod fetches;
mod guessed_class;
mod kv_sources;
mod models;
mod readiness;
mod refusals;
mod selection;
mod unload;

use std::sync::Arc;
use std::time::Duration;

use pomona_api::GenerationStream;
use pomona_common::machine::report::EngineReport;
use pomona_common::policy::timeouts::ProgressTimeouts;
use pomona_common::request::context_fit::ContextFit;
use pomona_common::{
    Accounting, Aliases, AnswerSource, Class, Effort, Failure, Fallback, ModelName, NodeId, Request,
    SamplingDefaults, SamplingOverrides, ShedLevel, Slo, SloSet, Task, TextRequest, Truncation,
};
use pomona_dispatch::{GrantedStream, Targets, Waiting, fails_everywhere, soonest_retry};
use pomona_node_decide::ingress::under_illness;
use pomona_node_decide::offload::{LocalEngine, is_unmarked};
use pomona_node_decide::turns::is_editor;
use pomona_node_decide::{Attempt, IngressTarget, LocalModel, attempts};
use pomona_routing::Work;
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;

use crate::cluster::coordinators::Coordinators;
use crate::cluster::keys::Keys;
use crate::kv::standby::Standby;
use crate::machine::offload::{EntryGuard, Offload};
use crate::machine::share::ShareGate;
use crate::store::Store;
use crate::supervisor::Supervisor;
use kv_sources::KvSources;
use pomona_common::protocol::instructions::Instructions;

/// See the module's documentation. Clones share it.
#[derive(Clone)]
pub(crate) struct Ingress {
    id: NodeId,
    store: Store,
    supervisor: Supervisor,
    instructions: watch::Receiver<Instructions>,
    pub(crate) offload: Offload,
    pub(crate) share: ShareGate,
    pub(super) coordinators: Coordinators,
    standby: Standby,
    keys: Keys,
    kv_sources: Arc<KvSources>,
    migrations: Arc<Semaphore>,
    waiting: Arc<Waiting>,
    pub(crate) timeouts: ProgressTimeouts,
    /// Set in the clone for one request to an outdated model: the request that coordinators get in its place.
    newer: Option<Arc<Request>>,
}

/// The parts of the node that an ingress works with.
pub(crate) struct IngressParts {
    pub(crate) store: Store,
    pub(crate) supervisor: Supervisor,
    pub(crate) instructions: watch::Receiver<Instructions>,
    pub(crate) offload: Offload,
    pub(crate) share: ShareGate,
    pub(crate) coordinators: Coordinators,
    pub(crate) standby: Standby,
    pub(crate) keys: Keys,
}

impl Ingress {
    pub(crate) fn new(id: NodeId, parts: IngressParts, timeouts: ProgressTimeouts) -> Self {
        let IngressParts { store, supervisor, instructions, offload, share, coordinators, standby, keys } =
            parts;
        Self {
            id,
            store,
            supervisor,
            instructions,
            offload,
            share,
            coordinators,
            standby,
            keys,
            kv_sources: Arc::new(KvSources::new()),
            migrations: pomona_dispatch::migration_permits(),
            waiting: Arc::default(),
            timeouts,
            newer: None,
        }
    }

    /// Starts an answer on any machine or cloud. Requests that find no free slot wait.
    pub(crate) async fn generate(
        &self,
        request: Request,
        text: Result<&TextRequest, &'static str>,
    ) -> Result<GenerationStream, Failure> {
        let list = self.list(request.class);
        let clouds = text.map(|text| || self.spill(text));
        self.waiting.generate(self, &request, &list, clouds).await
    }

    /// Spills a request to a cloud; the coordinators know which clouds are allowed.
    async fn spill(&self, text: &TextRequest) -> Result<GenerationStream, Failure> {
        let mut first_reason: Option<String> = None;
        let mut full: Option<Failure> = None;
        for coordinator in self.coordinators.reachable() {
            let Some(session) = self.coordinators.session(coordinator.number) else {
                continue;
            };
            let why = match pomona_dispatch::request_from_cloud(&session, text).await {
                Err(Failure::NoCloud { detail, asked: false }) => detail,
                // The coordinator may have asked a cloud before it was lost or timed out.
                Err(Failure::NodeLost) => {
                    let detail = "the connection to the coordinator was lost".to_owned();
                    return Err(Failure::NoCloud { detail, asked: true });
                }
                answered @ (Ok(_) | Err(Failure::NoCloud { .. })) => return answered,
                // Each coordinator counts only its own requests: another one may have capacity.
                Err(failure @ Failure::Overloaded { .. }) => {
                    full = Some(match full {
                        Some(before) => soonest_retry(before, failure),
                        None => failure,
                    });
                    continue;
                }
                Err(other) => other.to_string(),
            };
            // Other coordinators may be configured differently.
            first_reason.get_or_insert(why);
        }
        Err(full.unwrap_or_else(|| Failure::NoCloud {
            detail: first_reason.unwrap_or_else(|| self.coordinators.why_none()),
            asked: false,
        }))
    }

    /// Starts an answer on this node's engine.
    pub(crate) async fn generate_here(&self, request: Request) -> Result<GenerationStream, Failure> {
        self.check_digests(&request)?;
        self.share.check(&request)?;
        if request.task == Task::Prewarm {
            return self.supervisor.prewarm(request).await.map(|()| pomona_dispatch::taken_over(self.id));
        }
        let (events, stop_handle) = self.supervisor.generate(request).await?;
        Ok(GenerationStream { source: AnswerSource::Node(self.id), events, stop_handle })
    }

    /// Sends a prewarming to the node that has answered, through the nearest coordinator unless it is this one.
    pub(crate) async fn prewarm(&self, request: Request, node: NodeId) -> Result<(), Failure> {
        if node == self.id {
            return self.generate_here(request).await.map(drop);
        }
        let (_, session) = self.nearest_coordinators().await.into_iter().next().ok_or(Failure::NodeLost)?;
        pomona_dispatch::request_prewarm(&session, node, request).await
    }

    pub(crate) fn aliases(&self) -> Aliases {
        self.instructions.borrow().agreed.aliases.clone().unwrap_or_default()
    }

    pub(crate) fn truncates(&self, model: &ModelName) -> bool {
        Truncation::is_on(self.instructions.borrow().agreed.truncation.as_ref(), model)
    }

    pub(crate) fn default_effort(&self, model: &ModelName) -> Option<Effort> {
        SamplingOverrides::effort_of(self.instructions.borrow().agreed.sampling.as_ref(), model)
    }

    pub(crate) fn sampling_overrides(&self, model: &ModelName) -> SamplingDefaults {
        SamplingOverrides::of(self.instructions.borrow().agreed.sampling.as_ref(), model)
    }

    /// Whether a request could be answered elsewhere.
    fn has_elsewhere(&self) -> bool {
        self.coordinators.any() && !self.coordinators.catalogue().is_empty()
    }

    /// How much batch work this node sheds.
    pub(crate) fn shed_level(&self) -> ShedLevel {
        self.instructions.borrow().shedding.shed_level
    }

    fn attempts(&self, class: Class, here: LocalModel, avoid: &[IngressTarget]) -> Vec<Attempt> {
        attempts(class, here, self.shed_level(), &self.list(class), &self.coordinators.reachable(), avoid)
    }

    /// The targets of a class, in order.
    fn list(&self, class: Class) -> Fallback {
        let now = self.instructions.borrow();
        Fallback::in_force(now.agreed.fallbacks.as_ref(), class).into_owned()
    }

    pub(crate) fn slo(&self, class: Class) -> Slo {
        SloSet::in_force(self.instructions.borrow().agreed.slos.as_ref(), class)
    }

    /// How well this node's engine could answer a request, apart from its load.
    fn here(&self, request: &Request) -> LocalModel {
        let is_allowed = self.keys.is_in(&request.pools) && request.hints.allow(self.id);
        if self.check_digests(request).is_err() || !is_allowed {
            return LocalModel::Absent;
        }
        let model = &request.model;
        let view = self.supervisor.view();
        let view = view.borrow();
        if !view.loaded.contains(model) {
            return if view.wanted.contains(model) { LocalModel::Expected } else { LocalModel::Absent };
        }
        // A coordinator may know a node on which the request need not wait for its model's next turn.
        if view.closed.contains(model) && !is_editor(request) {
            return LocalModel::Expected;
        }

        let context = view.gpu_limits.bounded(model, view.capacity.context(model));
        drop(view);
        if ContextFit::of(request, context).is_poor() && self.coordinators.context(model) > context {
            return LocalModel::Small;
        }
        if let Some(ill) = self.under_illness(request) {
            return ill;
        }
        if self.supervisor.lacks_room_to_wake(model) {
            return LocalModel::Busy;
        }
        // A resumed answer continues wherever that is soonest, so only new ones count as late.
        let is_new = request.resume.is_empty();
        if is_new && self.supervisor.is_late(request, Duration::ZERO, &self.slo(request.class)) {
            return LocalModel::Late;
        }
        LocalModel::Loaded
    }

    fn under_illness(&self, request: &Request) -> Option<LocalModel> {
        if request.hints.lost_on.contains(&self.id) && self.list(request.class).has_pools() {
            return Some(LocalModel::Unwell);
        }
        let illness = self.supervisor.illness()?;
        under_illness(illness, &self.list(request.class), self.kv_sources.tokens_at(request, self.id))
    }

    /// The time that a request would take here, if the engine is slow. A fast chip may still beat a healthy slow one.
    fn time_while_slow(&self, request: &Request) -> Option<Duration> {
        self.supervisor.illness().filter(|illness| !illness.is_unwell())?;
        let speed = self.supervisor.model_speed(&request.model)?;
        Work::of(request).time(&speed, self.kv_sources.tokens_at(request, self.id), 0)
    }

    /// Registers a request with the offload rules, which may find this node too busy for it.
    fn register(&self, request: &Request) -> (EntryGuard, LocalModel) {
        let here = self.here(request);
        let report = self.supervisor.view().borrow().report.clone();
        let engine = report.as_deref().map(|report| self.local_engine(request, report));
        // The rules decide only on new requests that could start here; all others are just counted.
        let could_start = matches!(here, LocalModel::Loaded | LocalModel::Late);
        if !could_start || request.seek.is_optional() {
            return (self.offload.track(request, engine), here);
        }
        let (entry, leaves) = self.offload.admit(request, engine);
        // A long answer would have to leave a drained node after its first token.
        let is_drained = self.instructions.borrow().is_draining && request.has_long_context();
        let is_busy = leaves || is_drained;
        (entry, if is_busy { LocalModel::Busy } else { here })
    }

    /// This node's engine as the offload rules see it for one request.
    fn local_engine<'a>(&self, request: &Request, report: &'a EngineReport) -> LocalEngine<'a> {
        let stored = self.store.models().borrow().clone();
        let record = stored.iter().find(|record| record.name == request.model);
        let speed = self.supervisor.model_speed(&request.model);
        // Hashing a long prompt takes time, and only these requests get an estimate.
        let is_estimated = speed.is_some() && is_unmarked(request);
        LocalEngine {
            report,
            context: self.supervisor.context(&request.model),
            kv_bytes_per_token: record.map_or(0, |record| record.kv_bytes_per_token),
            speed,
            stored_tokens: if is_estimated { self.kv_sources.tokens_at(request, self.id) } else { 0 },
        }
    }

    /// Explains why no target could be asked.
    fn not_answered(&self, request: &Request) -> Failure {
        let Request { model, class, pools, .. } = request;
        if self.coordinators.any() {
            return self.not_in_reach(model);
        }
        let list = self.list(*class);
        let why = if !self.keys.is_in(pools) {
            "this machine is not in the pools of the request or its API key".to_owned()
        } else if self.here(request) != LocalModel::Absent && list.local().is_none() {
            format!("this machine is not a target of {class} requests ({list})")
        } else if self.check_digests(request).is_ok() {
            "it is not placed on this node".to_owned()
        } else {
            return self.not_in_reach(model);
        };
        not_loaded(model, &format!("{why}, and {}", self.coordinators.why_none()))
    }

    fn not_in_reach(&self, model: &ModelName) -> Failure {
        if self.coordinators.any() {
            not_loaded(model, "the request could not be sent to any node")
        } else {
            not_loaded(model, &format!("it is not on this node, and {}", self.coordinators.why_none()))
        }
    }
}

impl Targets for Ingress {
    type Target = IngressTarget;

    async fn select(
        &self,
        request: &Request,
        avoid: &[IngressTarget],
    ) -> Result<(IngressTarget, GrantedStream), Failure> {
        loop {
            let selected = selection::select(self, request, avoid).await;
            let is_back = match &selected {
                Ok(_) => false,
                Err(failure) if fails_everywhere(failure) => false,
                // The request is held, and a slot here may come free sooner than a coordinator answers.
                Err(Failure::Overloaded { .. }) => {
                    self.coordinators.hurry();
                    false
                }
                Err(_) => self.coordinators.redial().await,
            };
            if !is_back {
                return selected;
            }
        }
    }

    fn as_sent_to(&self, target: IngressTarget, request: &Request) -> Request {
        let newer = self.newer.as_deref().filter(|_| target != IngressTarget::Here);
        let mut sent = newer.unwrap_or(request).clone();
        sent.hints.lost_on.clone_from(&request.hints.lost_on);
        sent
    }

    fn awaits_silent_target(&self) -> bool {
        self.coordinators.may_have_stalled()
    }

    fn tries_others(target: IngressTarget) -> bool {
        matches!(target, IngressTarget::Coordinator(_))
    }

    async fn sheds(&self, target: IngressTarget, from: ShedLevel) {
        match target {
            IngressTarget::Here => {
                let mut instructions = self.instructions.clone();
                // Fails only when this node ends.
                let _ = instructions.wait_for(|now| now.shedding.shed_level >= from).await;
            }
            // The coordinator migrates its streams itself.
            IngressTarget::Coordinator(_) => std::future::pending().await,
        }
    }

    async fn comes_late(&self, target: IngressTarget, request: &Request, asked: Instant) {
        match target {
            IngressTarget::Here => {
                let slo = self.slo(request.class);
                self.supervisor.comes_late(request, asked, &slo).await;
            }
            // Only the local engine's delays are known here.
            IngressTarget::Coordinator(_) => std::future::pending().await,
        }
    }

    async fn offloads(&self, target: IngressTarget, request: &Request) {
        match target {
            IngressTarget::Here => self.offload.should_leave(request).await,
            IngressTarget::Coordinator(_) => std::future::pending().await,
        }
    }

    async fn drains(&self, target: IngressTarget) {
        match target {
            IngressTarget::Here => {
                let mut instructions = self.instructions.clone();
                // Fails only when this node ends.
                let _ = instructions.wait_for(|now| now.is_draining).await;
            }
            IngressTarget::Coordinator(_) => std::future::pending().await,
        }
    }

    async fn falls_silent(&self, target: IngressTarget) -> Duration {
        match target {
            IngressTarget::Here => self.supervisor.falls_silent().await,
            IngressTarget::Coordinator(_) => std::future::pending().await,
        }
    }

    fn moved(&self, rest: &Request, _from: NodeId, to: NodeId) {
        self.kv_sources.note(rest, to);
    }

    fn ended(&self, request: &Request, accounting: &Accounting) {
        // The supervisor notes its own answers.
        if accounting.node != Some(self.id) {
            self.supervisor.note_remote_answer(request, accounting);
        }
    }

    fn answered(&self, turn: &Request, node: NodeId) {
        self.standby.on_answered(turn, node);
    }

    fn migrations(&self) -> &Semaphore {
        &self.migrations
    }
}

fn not_loaded(model: &ModelName, detail: &str) -> Failure {
    Failure::not_loaded(model, detail)
}
