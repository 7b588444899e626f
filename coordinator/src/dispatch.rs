//! Dispatch of requests: the shell around `pomona_routing`'s router.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use pomona_api::GenerationStream;
use pomona_clocks::wall_s;
use pomona_common::machine::capacity::ContextFit;
use pomona_common::machine::report::EngineReport;
use pomona_common::{
    Accounting, Class, Failure, Generation, ModelName, NodeId, Pools, Seek, ShedLevel, TextRequest, limits,
};
use pomona_decide::{ClusterState, Command, plan};
use pomona_dispatch::{GrantedStream, Targets, Waiting, fails_everywhere, soonest_retry};
use pomona_raft::Replica;
use pomona_routing::{
    Affinity, Candidate, Prefills, PrefixHashes, PrefixHit, PromptMemory, ReportAge, route,
};
use tokio::sync::Semaphore;

use crate::clouds::Clouds;
use crate::connected::{Connected, InFlight};
use crate::inventory::{inventory, is_stale};
use crate::kv_permits;
use crate::moves::Moves;
use crate::sessions::Sessions;

/// Time limit for a node's grant or refusal. Its engine gives that after the running slice or interactive step.
const GRANT_TIMEOUT: Duration = Duration::from_secs(5);

/// Longest time that requests wait for nodes to connect. After a restart of the coordinator they dial within about a
/// second.
const REPLICA_TIMEOUT: Duration = Duration::from_secs(5);
/// Time allowed for a new plan: the leader plans every half second.
const PLAN_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for which the reasons of unplaced models are cached.
const UNPLACED_TTL: Duration = Duration::from_millis(500);
const REPLICA_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A lease's drain begins by the clock, without a change of the state.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Sends requests to nodes; clones share the sessions.
#[derive(Clone)]
pub(crate) struct Dispatcher {
    replica: Replica,
    sessions: Arc<Sessions>,
    unplaced: Arc<Mutex<Option<Unplaced>>>,
    migrations: Arc<Semaphore>,
    pub(crate) moves: Arc<Moves>,
    waiting: Arc<Waiting>,
    affinity: Arc<Mutex<Affinity>>,
    prefills: Arc<Mutex<Prefills>>,
    clouds: Arc<Clouds>,
    began: Instant,
    /// The node that asks, which is no better target for its own request.
    asker: Option<NodeId>,
}

/// Unplaced models with the reasons, and when these were computed.
type Unplaced = (Instant, Arc<BTreeMap<ModelName, String>>);

impl Dispatcher {
    pub(crate) fn new(replica: Replica, sessions: Arc<Sessions>, clouds: Arc<Clouds>) -> Self {
        Self {
            replica,
            sessions,
            unplaced: Arc::default(),
            migrations: pomona_dispatch::migration_permits(),
            moves: Arc::default(),
            waiting: Arc::default(),
            affinity: Arc::default(),
            prefills: Arc::default(),
            clouds,
            began: Instant::now(),
            asker: None,
        }
    }

    /// Dispatcher for requests that this node forwards.
    pub(crate) fn of(&self, node: NodeId) -> Self {
        Self {
            asker: Some(node),
            ..self.clone()
        }
    }

    /// Like [`generate`](Self::generate), for a client of this coordinator: clouds may answer what no machine does, and
    /// requests that find no free slot are held.
    pub(crate) async fn generate_held(
        &self,
        generation: Generation,
        text: Result<&TextRequest, &'static str>,
    ) -> Result<GenerationStream, Failure> {
        let list = self.replica.known().fallback(generation.class).into_owned();
        let clouds = text.map(|ask| || self.clouds.answer(&list, ask));
        self.waiting.generate(self, &generation, &list, clouds).await
    }

    /// Starts an answer, which fails over to another replica when its node is lost.
    pub(crate) async fn generate(&self, generation: Generation) -> Result<GenerationStream, Failure> {
        let stream = pomona_dispatch::generate(self, &generation).await?;
        // A node hands over an answer that began at its own endpoint.
        if let (Seek::Better | Seek::At(_), Some(from), Some(to)) =
            (generation.seek, self.asker, stream.source.node())
            && !generation.resume.is_empty()
        {
            self.moved(&generation, from, to);
        }
        Ok(stream)
    }

    /// Waits until a node is connected that is planned to have the model. Demand for an unplanned model is recorded,
    /// which may get it planned; nothing is ever downloaded for it.
    pub(crate) async fn expect_replica(&self, model: &ModelName) {
        if self.is_expected(model) {
            return;
        }
        let asked = self.demand(model).await;
        let timeout = if self.is_planned(model) {
            REPLICA_TIMEOUT
        } else {
            asked
        };
        let wait = async {
            while !self.is_expected(model) {
                tokio::time::sleep(REPLICA_POLL_INTERVAL).await;
            }
        };
        // The refusal that follows says what is missing.
        let _ = tokio::time::timeout(timeout, wait).await;
    }

    /// Whether a connected node is planned to have the model.
    fn is_expected(&self, model: &ModelName) -> bool {
        let state = self.replica.known();
        let mut nodes = state.plan.nodes.iter();
        nodes.any(|(id, target)| target.models.contains_key(model) && self.sessions.get(*id).is_some())
    }

    fn is_planned(&self, model: &ModelName) -> bool {
        let state = self.replica.known();
        let mut targets = state.plan.nodes.values();
        targets.any(|target| target.models.contains_key(model))
    }

    /// Records the demand for a model, and returns how long a new plan may take.
    async fn demand(&self, model: &ModelName) -> Duration {
        let now_s = wall_s();
        if is_stale(&self.replica.known(), model, now_s) {
            let models = vec![model.clone()];
            if let Err(error) = self.replica.write(Command::UseModels { models, now_s }).await {
                tracing::warn!(%model, %error, "failed to record model demand");
            }
        }
        let asked_s = self.replica.known().placement.used_s(model);
        // If the demand was recorded earlier, no new plan is coming.
        if now_s.saturating_sub(asked_s) <= PLAN_TIMEOUT.as_secs() {
            PLAN_TIMEOUT
        } else {
            Duration::ZERO
        }
    }

    /// Why no node can answer for a model now.
    pub(crate) fn not_loaded(&self, model: &ModelName) -> Failure {
        let unplaced = self.unplaced();
        let detail = match unplaced.get(model) {
            Some(why) => why.clone(),
            None if self.sessions.all().is_empty() => "no node is connected".to_owned(),
            None => "a node is loading it".to_owned(),
        };
        Failure::ModelNotLoaded {
            model: model.to_string(),
            detail,
        }
    }

    fn not_loaded_for(&self, generation: &Generation) -> Failure {
        let Generation {
            model, pools, class, ..
        } = generation;
        let state = self.replica.known();
        let list = state.fallback(*class);
        let has_it = |id: &NodeId| {
            let target = state.plan.nodes.get(id);
            target.is_some_and(|target| target.models.contains_key(model))
        };
        let may = |id: &NodeId| state.reaches(model, pools, *id);
        let holders: Vec<NodeId> = self.sessions.all().into_keys().filter(has_it).collect();
        let detail = if holders.iter().any(may) {
            if holders
                .iter()
                .any(|id| state.rank(&list, (model, pools), *id).is_some())
            {
                return self.not_loaded(model);
            }
            format!("no target of {class} requests has it ({list}; see `pomona fallback show`)")
        } else if state.clouds.is_private(model) && !holders.is_empty() {
            "it is private, and the machines that have it are rented".to_owned()
        } else if !pools.is_any() {
            format!("no machine in the pools of this request or API key has it ({pools})")
        } else {
            return self.not_loaded(model);
        };
        Failure::ModelNotLoaded {
            model: model.to_string(),
            detail,
        }
    }

    /// Unplaced models with the reasons. Cached, because refusals may be many.
    fn unplaced(&self) -> Arc<BTreeMap<ModelName, String>> {
        let mut known = self.unplaced.lock();
        match &*known {
            Some((at, unplaced)) if at.elapsed() < UNPLACED_TTL => unplaced.clone(),
            _ => {
                let state = self.replica.known();
                let outcome = plan(&state, &inventory(&self.sessions), wall_s());
                let unplaced = Arc::new(outcome.unplaced);
                *known = Some((Instant::now(), unplaced.clone()));
                unplaced
            }
        }
    }

    fn affinity(&self) -> MutexGuard<'_, Affinity> {
        self.affinity.lock()
    }

    fn prefills(&self) -> MutexGuard<'_, Prefills> {
        self.prefills.lock()
    }

    fn candidates(&self, generation: &Generation, hashes: &PrefixHashes) -> Vec<Candidate> {
        let now_s = wall_s();
        let state = self.replica.known();
        let list = state.fallback(generation.class);
        let now = self.began.elapsed();
        let warm = self.affinity().warm(hashes, now);
        let prefills = self.prefills();
        let record = state.catalogue.get(&generation.model);
        let memory = PromptMemory::of(generation, record.map_or(0, |record| record.kv_bytes_per_token));
        self.sessions
            .all()
            .iter()
            .filter(|(id, connected)| {
                !generation.excluded.contains(id) && !is_outdated(&state, connected, generation)
            })
            .filter_map(|(id, connected)| {
                let asked = (&generation.model, &generation.pools);
                let rank = state.rank(&list, asked, *id)?;
                let (_, report) = connected.report()?;
                let engine = report.engine.as_ref()?;
                let loaded = engine.models.get(&generation.model)?;
                let in_flight = connected.in_flight.load(Ordering::Relaxed);
                let class = engine.classes.get(&generation.class);
                let of_class = class.map_or(0, |class| class.running + class.waiting);
                // The report may still count the warm-up that has just ended.
                let of_class = of_class.saturating_sub(generation.seek.node().is_some().into());
                let slots = engine.knobs.class(generation.class).max_slots;
                let shed_level = state.shedding(*id).shed_level;
                let context = connected
                    .capacity()
                    .and_then(|capacity| capacity.context(&generation.model));
                let cached = warm.get(id).map_or(0, |hit| hit.tokens);
                let (unreported, queued) = requests_ahead(generation, engine, in_flight);
                let lacks_memory = memory
                    .behind(unreported + queued)
                    .would_wait(engine, context, cached);
                let candidate = Candidate {
                    node: *id,
                    report_age: connected.report_age(),
                    queued: loaded.running + loaded.waiting,
                    in_flight,
                    draining: state.availability(*id, now_s).is_draining()
                        || state.gates.relocates(*id, &generation.model, now_s),
                    is_shedding: shed_level.sheds(generation.class),
                    rank,
                    is_personal: state.is_personal(*id),
                    slots,
                    full: of_class + unreported >= slots || lacks_memory,
                    warm: Candidate::warmth(
                        warm.get(id),
                        generation.class,
                        shed_level,
                        of_class >= slots,
                        slots,
                    ),
                    prefill_ms: prefills.ms_per_token(&generation.model, *id, now),
                    context: ContextFit::of(generation, context),
                };
                Some(match generation.encoding {
                    Some(_) => candidate.for_encoding(generation.class, of_class),
                    None => candidate,
                })
            })
            .collect()
    }

    async fn worth_asking(
        &self,
        generation: &Generation,
        hashes: &PrefixHashes,
        avoid: &[NodeId],
    ) -> Vec<Candidate> {
        let mut candidates = match generation.seek {
            Seek::WarmUp { max_tokens, .. } => {
                let answer = Generation {
                    max_tokens,
                    ..generation.clone()
                };
                self.candidates(&answer, hashes)
            }
            Seek::Any | Seek::Better | Seek::At(_) => self.candidates(generation, hashes),
        };
        if let Some(node) = generation.seek.node() {
            candidates.retain(|one| one.node == node);
        }
        if generation.seek.is_optional() {
            // A node that would queue or pause the request is no better.
            let is_asked = |node: NodeId| self.asker != Some(node) && !avoid.contains(&node);
            candidates.retain(|one| one.is_better(generation.class) && is_asked(one.node));
            return candidates;
        }
        if candidates.is_empty() {
            self.expect_replica(&generation.model).await;
        }
        // Nodes that shed load refuse batch requests; other classes only try them last.
        let is_batch = generation.class == Class::Batch;
        let is_no_use = |one: &Candidate| {
            avoid.contains(&one.node) || (is_batch && one.is_shedding) || one.context.refusal().is_some()
        };
        if candidates.iter().all(is_no_use) {
            let known: Vec<NodeId> = candidates.iter().map(|one| one.node).collect();
            let planned = self.planned(generation).into_iter();
            candidates.extend(planned.filter(|one| !known.contains(&one.node)));
        }
        candidates
    }

    /// The request as `target` gets it, with the best node from which it may fetch KV.
    fn request_for(&self, generation: &Generation, hashes: &PrefixHashes, target: NodeId) -> Generation {
        let now = self.began.elapsed();
        let sources = self
            .affinity()
            .kv_sources((generation, hashes), Some(target), now);
        let state = self.replica.known();
        let mut request = Generation {
            seek: Seek::Any,
            ..generation.clone()
        };
        for source in sources
            .into_iter()
            .filter(|source| !generation.excluded.contains(source))
        {
            request.kv_source = Some(source);
            // The target would wait for a silent node.
            let is_alive = self
                .sessions
                .get(source)
                .is_some_and(|node| !node.report_age().is_late());
            if is_alive && kv_permits::is_allowed(&state, &self.sessions, &request, self.asker, target) {
                return request;
            }
        }
        // Pools are applied here, so nodes need them only to ask for KV.
        Generation {
            pools: Pools::default(),
            kv_source: None,
            ..request
        }
    }

    /// Connected nodes that are planned to have the model, loaded or not. One that restarts its engine keeps the
    /// request until the model is back.
    fn planned(&self, generation: &Generation) -> Vec<Candidate> {
        let model = &generation.model;
        let now_s = wall_s();
        let state = self.replica.known();
        let list = state.fallback(generation.class);
        let nodes = state.plan.nodes.iter();
        nodes
            .filter(|(id, target)| target.models.contains_key(model) && !generation.excluded.contains(id))
            .filter(|(id, _)| {
                let connected = self.sessions.get(**id);
                connected.is_some_and(|connected| !is_outdated(&state, &connected, generation))
            })
            .filter_map(|(id, _)| Some((id, state.rank(&list, (model, &generation.pools), *id)?)))
            .map(|(id, rank)| Candidate {
                node: *id,
                report_age: ReportAge::NOW,
                queued: 0,
                in_flight: 0,
                draining: state.availability(*id, now_s).is_draining(),
                is_shedding: state.shedding(*id).shed_level.sheds(generation.class),
                rank,
                is_personal: state.is_personal(*id),
                slots: 0,
                full: false,
                warm: PrefixHit::default(),
                prefill_ms: None,
                context: ContextFit::of(generation, None),
            })
            .collect()
    }
}

/// Whether a node lacks the version that a request needs. An engine may still have a replaced one that has left the store.
fn is_outdated(state: &ClusterState, node: &Connected, generation: &Generation) -> bool {
    let Generation { model, digests, .. } = generation;
    state.versions.contains_key(model)
        && !state.is_replaced(model, digests)
        && node.lacks_version(model, digests)
}

/// Requests at a node that its report lacks, and those of the same class that wait. They count only against a handover:
/// a laptop hands over many answers within one report's interval.
fn requests_ahead(generation: &Generation, engine: &EngineReport, in_flight: u32) -> (u32, u32) {
    if !generation.seek.is_optional() || generation.class == Class::Batch {
        return (0, 0);
    }
    let reported = engine.classes.values().map(|class| class.running + class.waiting);
    let waiting = engine
        .classes
        .get(&generation.class)
        .map_or(0, |class| class.waiting);
    (in_flight.saturating_sub(reported.sum()), waiting)
}

impl Targets for Dispatcher {
    type Target = NodeId;

    async fn select(
        &self,
        generation: &Generation,
        avoid: &[NodeId],
    ) -> Result<(NodeId, GrantedStream), Failure> {
        let hashes = PrefixHashes::of(generation);
        let candidates = self.worth_asking(generation, &hashes, avoid).await;
        // Nodes that cannot hold the prompt are not asked, and count as having refused.
        let too_small = candidates.iter().filter_map(|one| one.context.refusal());
        let mut refusal = too_small.reduce(soonest_retry);
        let (others, fresh): (Vec<_>, Vec<_>) = candidates
            .into_iter()
            .partition(|candidate| avoid.contains(&candidate.node));
        let tries = 1 + limits::RETRIES as usize;
        let class = generation.class;
        let order = route(&fresh, class).into_iter().chain(route(&others, class));
        for route in order.take(tries) {
            let Some(connected) = self.sessions.get(route.node) else {
                continue;
            };
            tracing::debug!(node = %route.node, reason = route.reason, request = %generation.request, "routed");
            let request = self.request_for(generation, &hashes, route.node);
            // Counted before the node is asked, so that simultaneous requests spread.
            let in_flight = InFlight::new(connected.clone()).vouching_for(&request);
            match pomona_dispatch::request_from_node(&connected.session, route.node, request, GRANT_TIMEOUT)
                .await
            {
                Ok(granted) => {
                    self.affinity().note(&hashes, route.node, self.began.elapsed());
                    // The maker is the node that was asked, whatever it reports.
                    let granted = granted.made_by(route.node).holding(in_flight);
                    return Ok((route.node, granted));
                }
                Err(failure) => {
                    if fails_everywhere(&failure) {
                        return Err(failure);
                    }
                    refusal = Some(refusal.map_or(failure.clone(), |before| soonest_retry(before, failure)));
                }
            }
        }
        Err(refusal.unwrap_or_else(|| self.not_loaded_for(generation)))
    }

    async fn expects_model(&self, generation: &Generation) -> bool {
        // Reports lag behind: the model may just have been unloaded, or the node learns of its new target after this
        // request.
        self.expect_replica(&generation.model).await;
        !self.planned(generation).is_empty()
    }

    fn tries_others(_node: NodeId) -> bool {
        false
    }

    async fn sheds(&self, node: NodeId, from: ShedLevel) {
        let mut state = self.replica.state();
        // Fails only when this coordinator ends.
        let _ = state
            .wait_for(|state| state.shedding(node).shed_level >= from)
            .await;
    }

    async fn drains(&self, node: NodeId) {
        while !self.replica.known().availability(node, wall_s()).is_draining() {
            tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
        }
    }

    fn ended(&self, generation: &Generation, accounting: &Accounting) {
        self.prefills().note(generation, accounting, self.began.elapsed());
    }

    fn moved(&self, rest: &Generation, from: NodeId, to: NodeId) {
        self.moves.add(rest, from, to);
    }

    fn migrations(&self) -> &Semaphore {
        &self.migrations
    }
}
