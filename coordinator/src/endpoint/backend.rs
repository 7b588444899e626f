//! The cluster's `/v1`: requests go to a node that has the model, by the last plan and the last
//! reports, with or without a leader.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::Body;
use axum::http::{Response, StatusCode};
use pomona_api::{
    Access, Backend, ClusterHealth, ErrorReply, GenerationStream, IngressStats, Reported, Suspension,
    TextCache, UsageLog,
};
use pomona_clocks::wall_s;
use pomona_cluster_config::Config;
use pomona_common::policy::spending::IngressId;
use pomona_common::policy::timeouts::ProgressTimeouts;
use pomona_common::protocol::batch_call::BatchCall;
use pomona_common::protocol::control::TextBundle;
use pomona_common::version_settings::VersionSettings;
use pomona_common::{
    Aliases, Class, Effort, Failure, LengthRefusals, ModelName, ModelRecord, NodeId, Request,
    SamplingDefaults, SamplingOverrides, Slo, TextRequest, Truncation,
};
use pomona_raft::Replica;
use pomona_text::ModelText;
use tracing::Instrument;

use crate::activity::job_paces::JobPaces;
use crate::activity::job_waits::JobWaits;
use crate::coordinators::duplicate_refusal::DuplicateRefusal;
use crate::coordinators::removal::OwnRemoval;
use crate::dispatch::Dispatcher;
use crate::dispatch::clouds::Clouds;
use crate::endpoint::router_slot::{AdminService, RouterSlot};
use crate::nodes::connected::Connected;
use crate::nodes::sessions::Sessions;
use crate::nodes::{health, readiness, status};

/// Longest wait for a node's report that it has promoted a model's next version.
const PROMOTION_TIMEOUT: Duration = Duration::from_secs(5);
const PROMOTION_POLL_INTERVAL: Duration = Duration::from_millis(250);

pub(crate) struct CoordinatorBackend {
    pub(crate) admin: AdminService,
    /// The handlers of the Batch and Files APIs.
    pub(crate) batch_routes: RouterSlot,
    pub(crate) job_waits: JobWaits,
    pub(crate) job_paces: JobPaces,
    pub(crate) replica: Replica,
    pub(crate) removal: OwnRemoval,
    pub(crate) duplicate_refusal: DuplicateRefusal,
    pub(crate) sessions: Arc<Sessions>,
    /// Clouds in this coordinator's configuration.
    pub(crate) clouds: Arc<Clouds>,
    pub(crate) dispatcher: Dispatcher,
    texts: TextCache,
    ingress_stats: Arc<IngressStats>,
    access: Access,
    usage: UsageLog,
    timeouts: ProgressTimeouts,
}

impl CoordinatorBackend {
    pub(crate) fn new(
        (replica, removal, duplicate_refusal): (Replica, OwnRemoval, DuplicateRefusal),
        sessions: Arc<Sessions>,
        (access, usage): (Access, UsageLog),
        clouds: Arc<Clouds>,
        config: &Config,
    ) -> Self {
        let ingress_stats = Arc::<IngressStats>::default();
        Self {
            admin: AdminService::default(),
            batch_routes: RouterSlot::default(),
            job_waits: JobWaits::default(),
            job_paces: JobPaces::default(),
            dispatcher: Dispatcher::new(
                replica.clone(),
                sessions.clone(),
                clouds.clone(),
                config,
                ingress_stats.clone(),
            ),
            clouds,
            replica,
            removal,
            duplicate_refusal,
            sessions,
            texts: TextCache::default(),
            ingress_stats,
            access,
            usage,
            timeouts: config.timeouts,
        }
    }

    /// Starts an answer for a client of a node. The node itself holds requests that find no free slot.
    pub(crate) async fn generate_for_node(
        &self,
        node: NodeId,
        mut request: Request,
    ) -> Result<GenerationStream, Failure> {
        // A node speaks only for its own machine.
        request.hints.origin.take_if(|origin| *origin != node);
        request.hints.ingress.take_if(|ingress| *ingress != node);
        let span = tracing::error_span!(
            "request",
            id = %request.id,
            task = request.task.name(),
            model = %request.model,
            class = %request.class,
            ingress = %node,
        );
        let dispatcher = self.dispatcher.of(node);
        dispatcher.generate(request).instrument(span).await
    }

    /// Starts a cloud's answer for a client of a node, by the fallback list known here.
    pub(crate) async fn spill_for_node(&self, ask: &TextRequest) -> Result<GenerationStream, Failure> {
        let list = self.replica.known().fallback(ask.class).into_owned();
        self.clouds.answer(&list, ask).await
    }

    /// Answers a call of the Batch or Files API that the endpoint `ingress` has authenticated.
    pub(crate) async fn batch_call(
        &self,
        ingress: IngressId,
        call: BatchCall,
        body: Body,
    ) -> Result<Response<Body>, ErrorReply> {
        let request = pomona_api::batch_request(call, ingress, body)?;
        self.batch_routes.call(request).await.ok_or_else(|| {
            ErrorReply::new(StatusCode::SERVICE_UNAVAILABLE, "no_coordinator", RouterSlot::EMPTY_REASON)
        })
    }

    /// Fetches what tokenising for a model needs, from a node that stores it.
    pub(crate) async fn fetch_text(&self, model: &ModelRecord) -> Result<TextBundle, Failure> {
        let is_stored = || !self.holders(model).is_empty();
        self.dispatcher.expect_copy(&model.name, is_stored).await;
        let deadline = Instant::now() + PROMOTION_TIMEOUT;
        loop {
            let holders = self.holders(model);
            for (connected, name) in &holders {
                match pomona_dispatch::fetch_text(&connected.session, name).await {
                    Ok(bundle) => return Ok(bundle),
                    Err(error) => {
                        tracing::warn!(node = connected.name, %error, lasting = true, "failed to fetch the tokenizer")
                    }
                }
            }
            // A node renames a next version when it promotes it, and reports that a moment later.
            let may_be_promoted = holders.iter().any(|(_, name)| *name != model.name);
            if !may_be_promoted || Instant::now() >= deadline {
                break;
            }
            tokio::time::sleep(PROMOTION_POLL_INTERVAL).await;
        }
        Err(self.dispatcher.not_loaded(&model.name))
    }

    /// The nodes that have a version, with its name there. Those with the latest update's stop tokens come first.
    fn holders(&self, model: &ModelRecord) -> Vec<(Arc<Connected>, ModelName)> {
        let state = self.replica.known();
        let latest = state.versions.get(&model.name).map(|history| &history.files);
        let mut holders = Vec::new();
        for connected in self.sessions.all().into_values() {
            match connected.snapshot().find(&model.name, &model.digests) {
                Some((name, files)) if Some(&files) == latest => holders.insert(0, (connected, name)),
                Some((name, _)) => holders.push((connected, name)),
                None => {}
            }
        }
        holders
    }

    /// Refusals of long inputs at any endpoint, of the models that would still refuse.
    pub(crate) fn length_refusals(&self) -> LengthRefusals {
        let mut refusals = self.ingress_stats.length_refusals();
        let state = self.replica.known();
        refusals.0.retain(|model, _| state.catalogue.contains_key(model) && !self.truncates(model));
        refusals.made_by(&format!("coordinator {}", self.replica.number()))
    }

    /// Adds the refusals that a node reports.
    pub(crate) fn learn_length_refusals(&self, mut refusals: LengthRefusals, node: NodeId) {
        let state = self.replica.known();
        refusals.0.retain(|model, _| state.catalogue.contains_key(model));
        self.ingress_stats.learn_length_refusals(refusals.made_by(&state.node_name(node)));
    }
}

impl Backend for CoordinatorBackend {
    fn access(&self) -> &Access {
        &self.access
    }

    fn usage(&self) -> &UsageLog {
        &self.usage
    }

    fn slo(&self, class: Class) -> Slo {
        self.replica.known().slo(class)
    }

    fn models(&self) -> Vec<ModelRecord> {
        self.replica.known().catalogue.values().cloned().collect()
    }

    fn model(&self, name: &str) -> Option<ModelRecord> {
        let name: ModelName = name.parse().ok()?;
        self.replica.known().catalogue.get(&name).cloned()
    }

    fn own_node(&self) -> Option<NodeId> {
        self.dispatcher.own_node()
    }

    fn usable_context(&self, model: &ModelRecord, origin: Option<NodeId>) -> Option<u32> {
        let own = origin.and_then(|node| self.sessions.get(node));
        let own = own.and_then(|own| own.snapshot().capacity.as_ref()?.context(&model.name));
        let usable = own.max(self.sessions.offer().contexts.get(&model.name).copied())?;
        Some(usable.min(model.context))
    }

    fn is_declined(&self, model: &ModelName, origin: Option<NodeId>) -> bool {
        let own = origin.and_then(|node| self.sessions.get(node));
        self.sessions.offer().withheld.contains(model)
            && own.is_none_or(|own| own.snapshot().stored_as(model).is_none())
    }

    fn timeouts(&self) -> ProgressTimeouts {
        self.timeouts
    }

    fn aliases(&self) -> Aliases {
        self.replica.known().aliases.in_force()
    }

    async fn text(&self, model: &ModelRecord) -> Result<Arc<ModelText>, Failure> {
        self.texts.get(model, || Box::pin(self.fetch_text(model))).await
    }

    fn truncates(&self, model: &ModelName) -> bool {
        Truncation::is_on(self.replica.known().truncation.current(), model)
    }

    fn default_effort(&self, model: &ModelName) -> Option<Effort> {
        SamplingOverrides::effort_of(self.replica.known().sampling.current(), model)
    }

    fn sampling_overrides(&self, model: &ModelName) -> SamplingDefaults {
        SamplingOverrides::of(self.replica.known().sampling.current(), model)
    }

    fn settings(&self, model: &ModelRecord) -> Option<VersionSettings> {
        self.sessions.settings_of(&self.replica.known(), model).map(|told| told.settings)
    }

    async fn generate(
        &self,
        request: Request,
        text: Result<&TextRequest, &'static str>,
    ) -> Result<GenerationStream, Failure> {
        self.dispatcher.generate_held(request, text).await
    }

    async fn prewarm(&self, request: Request, node: NodeId) -> Result<(), Failure> {
        self.dispatcher.prewarm(request, node).await
    }

    async fn unload(&self, model: &ModelName) -> Result<(), String> {
        self.dispatcher.unload(model).await
    }

    async fn batch_api(&self, call: BatchCall, body: Body) -> Result<Response<Body>, ErrorReply> {
        let ingress = IngressId::Coordinator(self.replica.number());
        self.batch_call(ingress, call, body).await
    }

    fn reports(&self) -> Vec<Reported> {
        let state = self.replica.known();
        self.sessions
            .all()
            .into_iter()
            .filter_map(|(node, connected)| {
                let snapshot = connected.snapshot();
                // A session has only the host name; tokens and `node rename` set the one that commands accept.
                let record = state.nodes.get(&node);
                let name = record.map_or(&connected.name, |record| &record.name).clone();
                Some(Reported {
                    node,
                    name,
                    age: snapshot.age()?,
                    report: snapshot.report.clone()?,
                    shed_level: state.shedding(node).shed_level,
                    stalled_for: snapshot.stands_for(),
                    stall_cause: snapshot.facts.stall_cause,
                    gates: Some(state.gates.stages(node)),
                    request_outcomes: Some(snapshot.facts.request_outcomes.clone()),
                    capacity: snapshot.capacity.as_ref().and_then(|capacity| capacity.engine.clone()),
                })
            })
            .collect()
    }

    fn health(&self, origin: Option<NodeId>) -> Option<ClusterHealth> {
        let (state, now_s) = (self.replica.known(), wall_s());
        let nodes = status::nodes(&state, &self.sessions, now_s);
        let is_declined = |model: &ModelName| self.is_declined(model, origin);
        let unavailable = status::unavailable(&nodes, &state, &self.sessions, now_s, is_declined);

        Some(ClusterHealth {
            members: nodes.iter().map(health::member).collect(),
            unavailable: unavailable.into_iter().map(|one| one.model).collect(),
            has_leader: self.replica.has_working_leader(),
            term: self.replica.summary().term,
        })
    }

    fn ingress_stats(&self) -> &Arc<IngressStats> {
        &self.ingress_stats
    }

    fn suspension(&self) -> Option<Suspension> {
        if self.removal.is_known() {
            return Some(Suspension::Removed);
        }
        self.duplicate_refusal.reason().map(|_| Suspension::Duplicate)
    }

    fn not_ready(&self, origin: Option<NodeId>) -> Vec<String> {
        if let Some(suspension) = self.suspension() {
            return vec![suspension.to_string()];
        }
        Vec::from_iter(readiness::obstacle(&self.replica.known(), &self.sessions, origin))
    }

    fn loaded(&self, origin: Option<NodeId>) -> Vec<ModelName> {
        let mut models = BTreeSet::new();
        for connected in self.sessions.all().values() {
            let node = connected.snapshot();
            let engine = node.report.as_ref().and_then(|report| report.engine.as_ref());
            if let Some(engine) = engine.filter(|_| node.audience.includes(origin)) {
                models.extend(engine.models.keys().cloned());
            }
        }
        models.into_iter().collect()
    }
}
