//! Dispatch of requests: asks the nodes in the order that `pomona_decide::dispatch` gives, and then the clouds.

pub(crate) mod clouds;
mod rebalancing;
mod stages;
mod standby;
mod stops;
mod switches;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use pomona_api::{GenerationStream, IngressStats};
use pomona_clocks::wall_s;
use pomona_cluster_config::Config;
use pomona_common::request::stage::SharedPrefill;
use pomona_common::{Failure, ModelName, NodeId, Request, ShedLevel, StateFolder, Task, TextRequest};
use pomona_decide::dispatch::{
    Cluster, KvSource, NodeSnapshot, Search, is_handover, needs_further_replica, not_loaded,
    waits_for_replica,
};
use pomona_decide::{ClusterState, Command, plan};
use pomona_dispatch::{GrantedStream, Targets, Waiting, fails_everywhere, soonest_retry};
use pomona_raft::Replica;
use pomona_routing::{Affinity, Candidate, Holders, PrefixHashes};
use tokio::sync::Semaphore;

use crate::activity::recent::Moves;
use crate::dispatch::clouds::Clouds;
use crate::dispatch::switches::Room;
use crate::nodes::connected::InFlight;
use crate::nodes::inventory::{inventory, is_stale};
use crate::nodes::sessions::Sessions;
use crate::nodes::status::reason_for_move;

/// Time limit for a node's grant or refusal. Its engine gives that after the running slice or interactive step.
const GRANT_TIMEOUT: Duration = Duration::from_secs(5);

/// Longest time that requests wait for nodes to connect. After a restart of the coordinator they dial within about a
/// second.
pub(crate) const REPLICA_TIMEOUT: Duration = Duration::from_secs(5);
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
    copies: Arc<standby::Copies>,
    shared_prefill: SharedPrefill,
    state_folder: Arc<StateFolder>,
    stats: Arc<IngressStats>,
    clouds: Arc<Clouds>,
    began: Instant,
    /// The node that forwards the requests.
    ingress: Option<NodeId>,
}

/// Unplaced models with the reasons, and when these were computed.
type Unplaced = (Instant, Arc<BTreeMap<ModelName, String>>);

impl Dispatcher {
    pub(crate) fn new(
        replica: Replica,
        sessions: Arc<Sessions>,
        clouds: Arc<Clouds>,
        config: &Config,
        stats: Arc<IngressStats>,
    ) -> Self {
        Self {
            replica,
            sessions,
            unplaced: Arc::default(),
            migrations: pomona_dispatch::migration_permits(),
            moves: Arc::default(),
            waiting: Arc::default(),
            affinity: Arc::default(),
            copies: Arc::default(),
            shared_prefill: config.shared_prefill,
            state_folder: Arc::new(config.state_folder()),
            stats,
            clouds,
            began: Instant::now(),
            ingress: None,
        }
    }

    /// Dispatcher for requests that this node forwards.
    pub(crate) fn of(&self, node: NodeId) -> Self {
        Self { ingress: Some(node), ..self.clone() }
    }

    /// The node on this coordinator's machine. It may be created after the coordinator's start.
    pub(crate) fn own_node(&self) -> Option<NodeId> {
        self.state_folder.node_id()
    }

    /// Like [`generate`](Self::generate), for a client of this coordinator: clouds may answer what no machine does, and
    /// requests that find no free slot are held.
    pub(crate) async fn generate_held(
        &self,
        request: Request,
        text: Result<&TextRequest, &'static str>,
    ) -> Result<GenerationStream, Failure> {
        let request = self.with_editors_pools(request);
        let list = self.replica.known().fallback(request.class).into_owned();
        let clouds = text.map(|ask| || self.clouds.answer(&list, ask));
        self.waiting.generate(self, &request, &list, clouds).await
    }

    /// Starts an answer, which fails over to another replica when its node is lost.
    pub(crate) async fn generate(&self, request: Request) -> Result<GenerationStream, Failure> {
        if let Task::Copy { source } = request.task {
            return self.accept_copy(request, source);
        }
        if request.task == Task::Prewarm {
            let node = request.seek.node().ok_or(Failure::NodeLost)?;
            return self.prewarm(request, node).await.map(|()| pomona_dispatch::taken_over(node));
        }
        let request = self.with_editors_pools(request);
        let stream = pomona_dispatch::generate(self, &request).await?;
        // A node hands over an answer that began at its own endpoint.
        if is_handover(&request)
            && let Some(from) = self.ingress
            && let Some(to) = stream.source.node()
        {
            self.moved(&request, from, to);
        }
        Ok(stream)
    }

    /// Passes a prewarming to its node, without a plan, a count or a failover.
    pub(crate) async fn prewarm(&self, request: Request, node: NodeId) -> Result<(), Failure> {
        let is_allowed = self.replica.known().reaches(&request.model, &request.pools, node);
        let connected = self.sessions.get(node).filter(|_| is_allowed).ok_or(Failure::NodeLost)?;
        pomona_dispatch::request_prewarm(&connected.session, node, request).await
    }

    fn with_editors_pools(&self, mut request: Request) -> Request {
        let stores_model = |own: &NodeId| {
            self.sessions.get(*own).is_some_and(|node| node.snapshot().stored_as(&request.model).is_some())
        };
        if let Some(own) = request.hints.origin.filter(|_| request.is_editors()).filter(stores_model) {
            request.pools = self.replica.known().pools_of_local_editor(&request, own);
        }
        request
    }

    /// Waits until a node is connected that is planned to have the request's model. Demand for an unplanned model is
    /// recorded, which may get it planned; nothing is ever downloaded for it.
    async fn expect_replica(&self, request: &Request) {
        let is_expected = || self.decide(request, |cluster| cluster.is_expected_for(request));
        if is_expected() {
            return;
        }

        let asked = self.demand(request).await;
        let timeout = if self.is_planned(request) { REPLICA_TIMEOUT } else { asked };
        wait_until(timeout, is_expected).await;
    }

    fn is_planned(&self, request: &Request) -> bool {
        self.decide(request, |cluster| cluster.is_planned_for(request))
    }

    fn is_withheld(&self, request: &Request) -> bool {
        self.decide(request, |cluster| cluster.is_withheld(request))
    }

    /// Records the demand for a request's model, and returns how long a new plan may take. A job's line is no demand.
    async fn demand(&self, request: &Request) -> Duration {
        if request.hints.is_job_line {
            return Duration::ZERO;
        }

        let (model, now_s) = (&request.model, wall_s());
        if is_stale(&self.replica.known(), model, now_s) {
            let models = vec![model.clone()];
            if let Err(error) = self.replica.write(Command::UseModels { models, now_s }).await {
                tracing::warn!(%model, %error, lasting = true, "failed to record model demand");
            }
        }
        let asked_s = self.replica.known().placement.used_s(model);
        // If the demand was recorded earlier, no new plan is coming.
        if now_s.saturating_sub(asked_s) <= PLAN_TIMEOUT.as_secs() { PLAN_TIMEOUT } else { Duration::ZERO }
    }

    /// Why no node can answer for a model now.
    pub(crate) fn not_loaded(&self, model: &ModelName) -> Failure {
        not_loaded(model, &self.unplaced(), !self.sessions.is_empty())
    }

    fn not_loaded_for(&self, request: &Request) -> Failure {
        let state = self.replica.known();
        let cluster = self.snapshot(&state, request);
        let refusal = cluster.refusal_of_owner(request).or_else(|| cluster.restriction(request));
        refusal.unwrap_or_else(|| self.with_obstacle(request, self.not_loaded(&request.model)))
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

    /// The cluster as a request finds it now. Reports are shared, not copied.
    fn snapshot<'a>(&self, state: &'a ClusterState, request: &Request) -> Cluster<'a> {
        let model = &request.model;
        let needs_version = state.needs_stored_version(request);
        let mut nodes = Vec::new();
        for (id, connected) in self.sessions.all() {
            let reported = connected.snapshot();
            let report = reported.report.clone();
            let engine = report.as_ref().and_then(|report| report.engine.as_ref());
            let is_loaded = engine.is_some_and(|engine| engine.models.contains_key(model));
            // No decision needs the other nodes, and a report's age locks the node's connection.
            let stores_model = reported.stored_as(model).is_some();
            if is_loaded || stores_model || state.is_planned_on(model, id) {
                nodes.push(NodeSnapshot {
                    id,
                    audience: reported.audience,
                    stores_model,
                    report,
                    report_age: connected.report_age(),
                    illness: reported.facts.illness,
                    lacks_room_to_wake: reported.facts.without_room_to_wake.contains(model),
                    in_flight: connected.in_flight(),
                    just_ended: connected.just_ended(),
                    surplus_answers: reported.surplus_answers(request.class),
                    has_had_people: reported.has_had_people(),
                    context: reported.admitted_context(model),
                    speed: reported.model_speeds.get(model).copied(),
                    is_outdated: needs_version && reported.lacks_version(model, &request.digests),
                });
            }
        }
        Cluster { state, nodes, now_s: wall_s() }
    }

    fn decide<T>(&self, request: &Request, decide: impl FnOnce(&Cluster<'_>) -> T) -> T {
        let state = self.replica.known();
        decide(&self.snapshot(&state, request))
    }

    async fn worth_asking(&self, search: Search<'_>, hashes: &PrefixHashes) -> Vec<Candidate> {
        let mut found = self.worth_asking_now(search, hashes);
        let fits = found.iter().flatten().any(|candidate| candidate.context.refusal().is_none());
        if !fits && self.resume_if_unserved(search.request).await {
            found = self.worth_asking_now(search, hashes);
        }
        if found.as_deref().is_some_and(|found| needs_further_replica(search.request, found))
            && self.make_room(search.request).await == Room::Made
        {
            found = self.worth_asking_now(search, hashes);
        }
        if let Some(candidates) = found {
            return candidates;
        }
        self.expect_place(search.request).await;
        let state = self.replica.known();
        self.snapshot(&state, search.request).planned(search.request)
    }

    /// `None` if the request has to wait for a replica.
    fn worth_asking_now(&self, search: Search<'_>, hashes: &PrefixHashes) -> Option<Vec<Candidate>> {
        let state = self.replica.known();
        let now = self.began.elapsed();
        let hits = self.affinity.lock().hits_of(search.request, hashes, now);
        let cluster = self.snapshot(&state, search.request);
        let loaded = cluster.candidates(search.request, &hits);
        if waits_for_replica(search.request, &loaded) {
            return None;
        }
        Some(cluster.worth_asking(search, loaded))
    }

    fn request_for(&self, search: Search<'_>, hashes: &PrefixHashes, target: NodeId) -> Request {
        let (state, request) = (self.replica.known(), search.request);
        let replicas = if request.has_long_context() {
            self.snapshot(&state, request).rendezvous_order(request)
        } else {
            Vec::new()
        };
        let is_live = |node| self.kv_source(node).is_some_and(|source| !source.report_age.is_late());
        let holders = Holders { replicas: &replicas, is_live: &is_live };
        let now = self.began.elapsed();
        let nodes = self.affinity.lock().kv_sources_among((request, hashes), target, holders, now);
        let sources = nodes.into_iter().filter_map(|node| self.kv_source(node));
        search.request_for(&state, target, sources)
    }

    /// Sends a request to one node, and counts it there for as long as its stream lasts.
    async fn ask(
        &self,
        search: Search<'_>,
        hashes: &PrefixHashes,
        node: NodeId,
    ) -> Option<Result<GrantedStream, Failure>> {
        let (connected, class) = (self.sessions.get(node)?, search.request.class);
        let mut sent = self.request_for(search, hashes, node);
        let stages = self.offer_stages(search, node, &mut sent);
        // Counted before the node is asked, so that simultaneous requests spread.
        let in_flight = InFlight::new(connected.clone(), &sent).vouching_for(&sent);

        let answer = pomona_dispatch::request_from_node(&connected.session, node, sent, GRANT_TIMEOUT).await;
        Some(answer.map(|granted| {
            self.affinity.lock().note(hashes, node, self.began.elapsed());
            let flow = self.sessions.flows.begin((self.ingress, node, class));
            // The maker is the node that was asked, whatever it reports.
            granted.made_by(node).holding((in_flight.granted(), flow)).with_stages(stages)
        }))
    }

    /// A node whose report has changed since it was found too small counts as lost, so that the request is tried again.
    fn refusal_of_length(&self, request: &Request, node: NodeId) -> Failure {
        let refusal =
            self.sessions.get(node).and_then(|connected| connected.snapshot().refusal_of_length(request));
        refusal.unwrap_or(Failure::NodeLost)
    }

    fn kv_source(&self, node: NodeId) -> Option<KvSource> {
        let connected = self.sessions.get(node).filter(|connected| !connected.is_engine_silent())?;
        Some(KvSource { node, report_age: connected.report_age() })
    }
}

/// Also returns after the timeout: the refusal that follows says what is missing.
async fn wait_until(timeout: Duration, is_done: impl Fn() -> bool) {
    let began = Instant::now();
    while !is_done() && began.elapsed() < timeout {
        tokio::time::sleep(REPLICA_POLL_INTERVAL).await;
    }
}

impl Targets for Dispatcher {
    type Target = NodeId;

    async fn select(&self, request: &Request, avoid: &[NodeId]) -> Result<(NodeId, GrantedStream), Failure> {
        if self.is_withheld(request) {
            return Err(self.not_loaded_for(request));
        }

        let search = Search { request, avoid, ingress: self.ingress };
        self.require_majority(request).await?;
        self.resume_at_ingress(request).await;
        let hashes = PrefixHashes::of(request);
        let candidates = self.worth_asking(search, &hashes).await;

        // Nodes that cannot hold the prompt are not asked, and count as having refused.
        let too_small = candidates.iter().filter(|candidate| candidate.context.refusal().is_some());
        let mut refusal =
            too_small.map(|small| self.refusal_of_length(request, small.node)).reduce(soonest_retry);
        for route in search.tries(candidates) {
            tracing::debug!(node = %route.node, reason = route.reason, "routed");
            match self.ask(search, &hashes, route.node).await {
                Some(Ok(granted)) => return Ok((route.node, granted)),
                Some(Err(failure)) if fails_everywhere(&failure) => return Err(failure),
                Some(Err(failure)) => refusal = refusal.into_iter().chain([failure]).reduce(soonest_retry),
                None => {}
            }
        }

        let lacks_model = matches!(refusal, None | Some(Failure::ModelNotLoaded { .. }));
        if lacks_model && let Some(parked) = self.park(search, &hashes).await {
            return parked;
        }
        Err(refusal.unwrap_or_else(|| self.not_loaded_for(request)))
    }

    async fn expects_model(&self, request: &Request) -> bool {
        if self.is_withheld(request) {
            return false;
        }

        // Reports lag behind: the model may just have been unloaded, or the node learns of its new target after this
        // request.
        self.resume_if_unserved(request).await;
        let has_switched = self.expect_place(request).await;
        let state = self.replica.known();
        has_switched || !self.snapshot(&state, request).planned(request).is_empty()
    }

    fn tries_others(_node: NodeId) -> bool {
        false
    }

    async fn sheds(&self, node: NodeId, from: ShedLevel) {
        let mut state = self.replica.state();
        // Fails only when this coordinator ends.
        let _ = state.wait_for(|state| state.shedding(node).shed_level >= from).await;
    }

    async fn drains(&self, node: NodeId) {
        while !self.replica.known().availability(node, wall_s()).is_draining() {
            tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
        }
    }

    async fn falls_silent(&self, node: NodeId) -> Duration {
        match self.sessions.get(node) {
            Some(connected) => connected.falls_silent().await,
            // The answer's stream ends with the session.
            None => std::future::pending().await,
        }
    }

    fn faster_node(&self, node: NodeId, line: &Request) -> Option<NodeId> {
        self.find_faster_node(node, line)
    }

    async fn finds_place(&self, parked_on: NodeId, request: &Request, has_returned: bool) {
        self.await_other_place(request, parked_on, has_returned).await;
    }

    fn answered(&self, turn: &Request, node: NodeId) {
        self.queue_copy(turn, node);
    }

    fn moved(&self, rest: &Request, from: NodeId, to: NodeId) {
        let reported =
            self.sessions.get(from).filter(|node| node.session.is_open()).map(|node| node.snapshot());
        let reason = reason_for_move(&self.replica.known(), from, reported.as_deref());
        let is_outpaced = || rest.hints.is_job_line && self.is_outpaced(from, &rest.model);
        self.moves.add(rest, (from, to), reason.or_else(|| is_outpaced().then_some("was slower")));
    }

    fn migrations(&self) -> &Semaphore {
        &self.migrations
    }
}
