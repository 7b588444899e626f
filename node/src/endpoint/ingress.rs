//! Answers requests to the node's own endpoint: from the local engine, or from any other node through a coordinator,
//! with failover between them.

mod alone;
mod fetches;
mod kv_sources;
mod models;
mod refusals;
mod unload;

use std::sync::Arc;
use std::time::Duration;

use pomona_api::GenerationStream;
use pomona_common::policy::timeouts::ProgressTimeouts;
use pomona_common::protocol::control::SPEEDS_SINCE;
use pomona_common::request::context_fit::ContextFit;
use pomona_common::{
    Accounting, Aliases, AnswerSource, Class, Failure, Fallback, ModelName, NodeId, Request,
    SamplingDefaults, SamplingOverrides, Seek, ShedLevel, Slo, SloSet, TextRequest, Truncation,
};
use pomona_dispatch::{GrantedStream, Targets, Waiting, fails_everywhere, soonest_retry};
use pomona_node_decide::offload::{LocalEngine, Location, is_unmarked};
use pomona_node_decide::{Attempt, IngressTarget, LocalModel, attempts};
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;

use crate::cluster::coordinators::Coordinators;
use crate::cluster::instructions::Instructions;
use crate::cluster::keys::Keys;
use crate::kv::standby::Standby;
use crate::machine::offload::{EntryGuard, Offload};
use crate::store::Store;
use crate::supervisor::Supervisor;
use kv_sources::KvSources;
use refusals::Refusals;

/// Rounds through the coordinators for one request, while they restart in turn.
const COORDINATOR_ROUNDS: usize = 3;
/// Timeout of a coordinator, which asks up to three nodes first. Lost connections are noticed sooner.
const GRANT_TIMEOUT: Duration = Duration::from_secs(16);

/// Time that other nodes have to start a request that would be late here, before it starts here anyway. Its delay is
/// longer.
const FASTER_NODE_TIMEOUT: Duration = Duration::from_millis(300);

/// The same for a request that leaves a busy node. An agent's prompt is hundreds of kilobytes, and travels twice. One
/// whose images take longer starts here, and moves while it runs.
const OFFLOAD_TIMEOUT: Duration = Duration::from_secs(2);

/// See the module's documentation. Clones share it.
#[derive(Clone)]
pub(crate) struct Ingress {
    id: NodeId,
    store: Store,
    supervisor: Supervisor,
    instructions: watch::Receiver<Instructions>,
    pub(crate) offload: Offload,
    coordinators: Coordinators,
    standby: Standby,
    keys: Keys,
    kv_sources: Arc<KvSources>,
    migrations: Arc<Semaphore>,
    waiting: Arc<Waiting>,
    pub(crate) timeouts: ProgressTimeouts,
}

impl Ingress {
    pub(crate) fn new(
        id: NodeId,
        store: Store,
        (supervisor, instructions, offload): (Supervisor, watch::Receiver<Instructions>, Offload),
        (coordinators, standby): (Coordinators, Standby),
        keys: Keys,
        timeouts: ProgressTimeouts,
    ) -> Self {
        Self {
            id,
            store,
            supervisor,
            instructions,
            offload,
            coordinators,
            standby,
            keys,
            kv_sources: Arc::new(KvSources::new()),
            migrations: pomona_dispatch::migration_permits(),
            waiting: Arc::default(),
            timeouts,
        }
    }

    /// Starts an answer on any machine or cloud. Requests that find no free slot wait.
    pub(crate) async fn generate(
        &self,
        request: Request,
        text: Result<&TextRequest, &'static str>,
    ) -> Result<GenerationStream, Failure> {
        let list = self.list(request.class);
        let clouds = text.map(|ask| || self.spill(ask));
        self.waiting.generate(self, &request, &list, clouds).await
    }

    /// Spills a request to a cloud; the coordinators know which clouds are allowed.
    async fn spill(&self, ask: &TextRequest) -> Result<GenerationStream, Failure> {
        let (mut reason, mut full): (Option<String>, Option<Failure>) = (None, None);
        for coordinator in self.coordinators.reachable() {
            let Some(session) = self.coordinators.session(coordinator.number) else {
                continue;
            };
            let why = match pomona_dispatch::request_from_cloud(&session, ask).await {
                Err(Failure::NoCloud { detail, asked: false }) => detail,
                // The coordinator may have asked a cloud before it was lost or timed out.
                Err(Failure::NodeLost) => {
                    let detail = "the connection to the coordinator was lost".to_owned();
                    return Err(Failure::NoCloud { detail, asked: true });
                }
                answered @ (Ok(_) | Err(Failure::NoCloud { .. })) => return answered,
                // Each coordinator counts only its own requests: another one may have capacity.
                Err(failure @ Failure::Overloaded { .. }) => {
                    full = Some(full.map_or(failure.clone(), |before| soonest_retry(before, failure)));
                    continue;
                }
                Err(other) => other.to_string(),
            };
            // Other coordinators may be configured differently.
            reason.get_or_insert(why);
        }
        Err(full.unwrap_or_else(|| Failure::NoCloud {
            detail: reason.unwrap_or_else(|| "no coordinator is reachable".to_owned()),
            asked: false,
        }))
    }

    /// Starts an answer on this node's engine.
    pub(crate) async fn generate_here(&self, request: Request) -> Result<GenerationStream, Failure> {
        self.check_digests(&request)?;
        let (events, stop_handle) = self.supervisor.generate(request).await?;
        Ok(GenerationStream { source: AnswerSource::Node(self.id), events, stop_handle })
    }

    /// Largest usable context of a model on this node or any other, in tokens.
    pub(crate) fn usable_context(&self, model: &ModelName) -> Option<u32> {
        self.supervisor.context(model).max(self.coordinators.context(model))
    }

    pub(crate) fn aliases(&self) -> Aliases {
        self.instructions.borrow().agreed.aliases.clone().unwrap_or_default()
    }

    pub(crate) fn truncates(&self, model: &ModelName) -> bool {
        Truncation::is_on(self.instructions.borrow().agreed.truncation.as_ref(), model)
    }

    pub(crate) fn sampling_overrides(&self, model: &ModelName) -> SamplingDefaults {
        SamplingOverrides::of(self.instructions.borrow().agreed.sampling.as_ref(), model)
    }

    /// Whether a request could be answered elsewhere.
    pub(crate) fn has_elsewhere(&self) -> bool {
        self.coordinators.any() && !self.coordinators.catalogue().is_empty()
    }

    /// How much batch work this node sheds.
    pub(crate) fn shed_level(&self) -> ShedLevel {
        self.instructions.borrow().shedding.shed_level
    }

    fn attempts(&self, class: Class, here: LocalModel, avoid: &[IngressTarget]) -> Vec<Attempt> {
        let state = (here, self.shed_level());
        attempts(class, state, &self.list(class), &self.coordinators.reachable(), avoid)
    }

    /// The targets of a class, in order.
    fn list(&self, class: Class) -> Fallback {
        let now = self.instructions.borrow();
        Fallback::in_force(now.agreed.fallbacks.as_ref(), class).into_owned()
    }

    pub(crate) fn slo(&self, class: Class) -> Slo {
        SloSet::in_force(self.instructions.borrow().agreed.slos.as_ref(), class)
    }

    fn here(&self, request: &Request) -> LocalModel {
        let is_allowed = self.keys.is_in(&request.pools) && !request.hints.excluded.contains(&self.id);
        if self.check_digests(request).is_err() || !is_allowed {
            return LocalModel::Absent;
        }
        let view = self.supervisor.view();
        let view = view.borrow();
        if view.loaded.contains(&request.model) {
            let context = view.capacity.context(&request.model);
            drop(view);
            if ContextFit::of(request, context).is_poor()
                && self.coordinators.context(&request.model) > context
            {
                return LocalModel::Small;
            }
            let slo = self.slo(request.class);
            // A resumed answer continues wherever that is soonest, so only new ones count as late.
            let is_new = request.resume.is_empty();
            match is_new && self.supervisor.is_late(request, Duration::ZERO, &slo) {
                true => LocalModel::Late,
                false => LocalModel::Loaded,
            }
        } else if view.wanted.contains(&request.model) {
            LocalModel::Expected
        } else {
            LocalModel::Absent
        }
    }

    /// Registers a request with the offload rules, which may find this node too busy for it.
    fn register(&self, request: &Request) -> (EntryGuard, LocalModel) {
        let here = self.here(request);
        let report = self.supervisor.view().borrow().report.clone();
        let kv_bytes_per_token = {
            let models = self.store.models();
            let models = models.borrow();
            let record = models.iter().find(|record| record.name == request.model);
            record.map_or(0, |record| record.kv_bytes_per_token)
        };
        let speed = self.supervisor.model_speed(&request.model);
        // Hashing a long prompt takes time, and only these requests get an estimate.
        let is_estimated = speed.is_some() && is_unmarked(request);
        let stored_tokens = is_estimated.then(|| self.kv_sources.tokens_at(request, self.id));
        let engine = report.as_deref().map(|report| LocalEngine {
            report,
            context: self.supervisor.context(&request.model),
            kv_bytes_per_token,
            speed,
            stored_tokens: stored_tokens.unwrap_or(0),
        });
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

    /// Asks the targets until one grants; `None` if none does.
    async fn ask_in_order(
        &self,
        request: &Request,
        (entry, here): (&EntryGuard, LocalModel),
        avoid: &[IngressTarget],
        refusals: &mut Refusals,
    ) -> Result<Option<(IngressTarget, GrantedStream)>, Failure> {
        let attempts = self.attempts(request.class, here, avoid);
        let is_wanted = |ask: &Attempt| request.seek == Seek::Any || !avoid.contains(&ask.target);
        for Attempt { target, seek, why } in attempts.into_iter().filter(is_wanted) {
            // While the current target keeps generating, only look for a better one.
            let (seek, is_try) = match request.seek {
                Seek::Any => (seek, seek == Seek::Better),
                optional => (optional, false),
            };
            if refusals.rules_out(target, seek) {
                continue;
            }
            tracing::debug!(?target, why, "asked");
            entry.locate(match target {
                IngressTarget::Here => Location::Local,
                IngressTarget::Coordinator(_) => Location::Pending,
            });
            let try_timeout = is_try.then_some(match here {
                LocalModel::Busy => OFFLOAD_TIMEOUT,
                _ => FASTER_NODE_TIMEOUT,
            });
            let mut attempt = Request { seek, ..request.clone() };
            if seek == Seek::Better {
                attempt.hints.finish_within_ms = self.finish_within_ms(request, entry);
            }
            let Some(asked) = self.ask(target, attempt, try_timeout).await else {
                continue;
            };
            match asked {
                // No node is better than this one, which generates it or will.
                Ok(granted) if seek.is_optional() && granted.node == self.id => refusals.note_search(seek),
                // A released coordinator is not told where the request has failed.
                Ok(granted) if request.hints.excluded.contains(&granted.node) => {}
                // The answer stays here until the switch.
                Ok(granted) if request.task.is_warm_up() => return Ok(Some((target, granted))),
                Ok(granted) => {
                    self.kv_sources.note(request, granted.node);
                    entry.locate(match granted.node {
                        node if node == self.id => Location::Local,
                        node => Location::Remote(node),
                    });
                    return Ok(Some((target, granted)));
                }
                Err(failure) if fails_everywhere(&failure) => return Err(failure),
                Err(_) if is_try => refusals.note_search(seek),
                Err(failure) => refusals.note(target, seek, failure),
            }
        }
        Ok(None)
    }

    /// The owner's bound on a request's time elsewhere. None holds on a drained node, nor for a prompt that is late.
    fn finish_within_ms(&self, request: &Request, entry: &EntryGuard) -> Option<u32> {
        let within = entry.finish_within_ms()?;
        let is_drained = self.instructions.borrow().is_draining;
        (!is_drained && self.here(request) != LocalModel::Late).then_some(within)
    }

    /// Asks one target; `None` if its session has ended, or it is too old for the request's bound. `try_timeout` bounds a
    /// try that delays the answer here.
    async fn ask(
        &self,
        target: IngressTarget,
        mut request: Request,
        try_timeout: Option<Duration>,
    ) -> Option<Result<GrantedStream, Failure>> {
        let node = (target == IngressTarget::Here).then_some(self.id);
        request.hints.kv_source = self.kv_sources.best(&request, node);
        Some(match target {
            IngressTarget::Here => {
                let model = request.model.clone();
                let answer = self.generate_here(request).await;
                let answer = answer.map_err(|failure| match failure.update_for_images() {
                    Some(_) => Failure::too_old_for_images(&model, &["this machine".to_owned()]),
                    None => failure,
                });
                answer.map(|answer| GrantedStream::here(self.id, answer.events, answer.stop_handle))
            }
            IngressTarget::Coordinator(number) => {
                let session = self.coordinators.session(number)?;
                if request.hints.finish_within_ms.is_some() {
                    if session.version() < SPEEDS_SINCE {
                        return None;
                    }
                    let source = request.hints.kv_source;
                    request.hints.kv_source_tokens =
                        source.map(|node| self.kv_sources.tokens_at(&request, node));
                }
                match try_timeout {
                    Some(timeout) => pomona_dispatch::ask_within(&session, self.id, request, timeout).await,
                    None => pomona_dispatch::ask(&session, self.id, request, GRANT_TIMEOUT).await,
                }
            }
        })
    }

    /// Explains why no target could be asked.
    fn not_answered(&self, request: &Request) -> Failure {
        let Request { model, class, pools, .. } = request;
        let list = self.list(*class);
        let detail = if self.coordinators.any() {
            return self.not_in_reach(model);
        } else if !self.keys.is_in(pools) {
            "this machine is not in the pools of the request or its API key, and no coordinator is reachable"
                .to_owned()
        } else if self.here(request) != LocalModel::Absent && list.local().is_none() {
            format!(
                "this machine is not a target of {class} requests ({list}), and no coordinator is reachable"
            )
        } else if self.check_digests(request).is_ok() {
            "it is not placed on this node, and no coordinator is reachable".to_owned()
        } else {
            return self.not_in_reach(model);
        };
        not_loaded(model, &detail)
    }

    fn not_in_reach(&self, model: &ModelName) -> Failure {
        if self.coordinators.any() {
            not_loaded(model, "the request could not be sent to any node")
        } else {
            not_loaded(model, "it is not on this node, and no coordinator is reachable")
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
        let mut refusals = Refusals::default();
        let is_search = request.seek.is_optional() && request.seek.node().is_none();
        if is_search && !self.offload.wait_for_shorter(request).await {
            return Err(self.not_answered(request));
        }
        self.load_if_alone(request).await?;
        let (entry, here) = self.register(request);
        for _ in 0..COORDINATOR_ROUNDS {
            let sessions = self.coordinators.session_ids();
            let asked = self.ask_in_order(request, (&entry, here), avoid, &mut refusals);
            if let Some((target, granted)) = asked.await? {
                return Ok((target, granted.holding(entry)));
            }
            // A dead coordinator takes seconds to time out, and another may be back by then.
            let mut now = self.coordinators.session_ids().into_iter();
            if !refusals.are_only_losses() || now.all(|id| sessions.contains(&id)) {
                break;
            }
        }
        if refusals.lack_verdict() && self.load_without_plan(request).await? {
            refusals = Refusals::default();
            refusals.note_search(Seek::Any);
            let asked = self.ask_in_order(request, (&entry, LocalModel::Expected), avoid, &mut refusals);
            if let Some((target, granted)) = asked.await? {
                return Ok((target, granted.holding(entry)));
            }
        }
        entry.locate(Location::Pending);
        Err(refusals.into_failure().unwrap_or_else(|| self.not_answered(request)))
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
            IngressTarget::Here => self.offload.becomes_surplus(request).await,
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
    Failure::ModelNotLoaded { model: model.to_string(), detail: detail.to_owned() }
}
