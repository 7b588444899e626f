//! The node's own `/v1`: the engine here, without network or coordinator, and the rest of the
//! cluster for what is not here.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use axum::body::Body;
use axum::http::Response;
use pomona_api::{
    Access, Backend, ErrorReply, GenerationStream, IngressStats, Reported, TextCache, UsageLog,
};
use pomona_common::policy::timeouts::ProgressTimeouts;
use pomona_common::protocol::batch_call::BatchCall;
use pomona_common::protocol::control::TextBundle;
use pomona_common::version_settings::VersionSettings;
use pomona_common::{
    Aliases, Class, Effort, Failure, ModelName, ModelRecord, NodeId, Request, SamplingDefaults, Slo,
    TextRequest,
};
use pomona_text::ModelText;

use crate::endpoint::batch_proxy::BatchProxy;
use crate::endpoint::ingress::Ingress;
use crate::machine::reporter::Reporter;
use crate::store::Store;
use crate::supervisor::Supervisor;

pub(crate) struct NodeBackend {
    pub(crate) id: NodeId,
    pub(crate) name: String,
    pub(crate) store: Store,
    pub(crate) supervisor: Supervisor,
    pub(crate) ingress: Ingress,
    pub(crate) batches: BatchProxy,
    pub(crate) reporter: Reporter,
    pub(crate) ingress_stats: Arc<IngressStats>,
    pub(crate) access: Access,
    pub(crate) usage: UsageLog,
    pub(crate) texts: TextCache,
}

impl NodeBackend {
    /// Reads a model's tokenizer and template from the store, or fetches them.
    async fn load_text(&self, model: &ModelRecord) -> Result<TextBundle, Failure> {
        if !self.is_stored(model) {
            let bundle = self.ingress.fetch_text(&model.name).await?;
            self.ingress.coordinators.await_settings(model).await;
            return Ok(bundle);
        }
        let store = self.store.clone();
        let name = model.name.clone();
        match tokio::task::spawn_blocking(move || store.text(&name)).await {
            Ok(Ok(bundle)) => Ok(bundle),
            Ok(Err(error)) => Err(Failure::Internal { detail: error.to_string() }),
            Err(error) => Err(Failure::Internal { detail: error.to_string() }),
        }
    }

    /// Whether this node stores that very version of a model.
    fn is_stored(&self, model: &ModelRecord) -> bool {
        let is_same = |own: &ModelRecord| own.name == model.name && own.digests == model.digests;
        self.store.models().borrow().iter().any(is_same)
    }
}

impl Backend for NodeBackend {
    fn access(&self) -> &Access {
        &self.access
    }

    fn usage(&self) -> &UsageLog {
        &self.usage
    }

    fn slo(&self, class: Class) -> Slo {
        self.ingress.slo(class)
    }

    fn models(&self) -> Vec<ModelRecord> {
        self.ingress.models()
    }

    fn model(&self, name: &str) -> Option<ModelRecord> {
        self.ingress.model(name)
    }

    fn unreachable_models(&self) -> Vec<ModelRecord> {
        self.ingress.unreachable_models()
    }

    fn unreachable_failure(&self, model: String) -> Failure {
        self.ingress.unreachable_failure(model)
    }

    fn is_away(&self) -> bool {
        self.ingress.coordinators.is_away()
    }

    async fn redial(&self) {
        self.ingress.coordinators.redial().await;
    }

    fn why_models_may_be_missing(&self) -> Option<&'static str> {
        self.ingress.why_models_may_be_missing()
    }

    fn is_node(&self) -> bool {
        true
    }

    fn own_node(&self) -> Option<NodeId> {
        Some(self.id)
    }

    fn usable_context(&self, model: &ModelRecord, origin: Option<NodeId>) -> Option<u32> {
        let usable = self.ingress.usable_context(&model.name, origin)?;
        Some(usable.min(model.context))
    }

    fn is_declined(&self, model: &ModelName, origin: Option<NodeId>) -> bool {
        self.ingress.is_declined(model, origin)
    }

    fn timeouts(&self) -> ProgressTimeouts {
        self.ingress.timeouts
    }

    fn aliases(&self) -> Aliases {
        self.ingress.aliases()
    }

    async fn text(&self, model: &ModelRecord) -> Result<Arc<ModelText>, Failure> {
        self.texts.get(model, || self.load_text(model)).await
    }

    fn truncates(&self, model: &ModelName) -> bool {
        self.ingress.truncates(model)
    }

    fn default_effort(&self, model: &ModelName) -> Option<Effort> {
        self.ingress.default_effort(model)
    }

    fn sampling_overrides(&self, model: &ModelName) -> SamplingDefaults {
        self.ingress.sampling_overrides(model)
    }

    fn settings(&self, model: &ModelRecord) -> Option<VersionSettings> {
        self.store.settings(model).or_else(|| self.ingress.coordinators.settings(model))
    }

    async fn generate(
        &self,
        request: Request,
        text: Result<&TextRequest, &'static str>,
    ) -> Result<GenerationStream, Failure> {
        self.ingress.generate(request, text).await
    }

    fn newer_version(&self, own: &ModelRecord) -> Option<ModelRecord> {
        self.ingress.newer_version(own)
    }

    fn may_leave(&self, request: &Request) -> bool {
        self.ingress.may_leave(request)
    }

    async fn generate_either(
        &self,
        own: Request,
        newer: Request,
        text: Result<&TextRequest, &'static str>,
    ) -> Result<GenerationStream, Failure> {
        self.ingress.with_newer(newer).generate(own, text).await
    }

    async fn start_guessed_batch(&self, part: Request) -> Result<(GenerationStream, Class), Failure> {
        self.ingress.start_guessed_batch(part).await
    }

    /// Background work leaves a node that sheds it, but the keystrokes that need this cache stay.
    async fn fill_cache(&self, request: Request) -> Result<GenerationStream, Failure> {
        let is_here = self.loaded(request.hints.origin).contains(&request.model)
            && !self.supervisor.lacks_room_to_wake(&request.model);
        if request.pools.is_any() && is_here {
            return self.ingress.generate_here(request).await;
        }
        let for_clouds = Err("the request only fills the cache");
        self.ingress.generate(request, for_clouds).await
    }

    async fn prewarm(&self, request: Request, node: NodeId) -> Result<(), Failure> {
        self.ingress.prewarm(request, node).await
    }

    async fn unload(&self, model: &ModelName) -> Result<(), String> {
        self.ingress.unload(model).await
    }

    async fn batch_api(&self, call: BatchCall, body: Body) -> Result<Response<Body>, ErrorReply> {
        self.batches.forward(call, body).await
    }

    fn reports(&self) -> Vec<Reported> {
        let report = self.reporter.latest().borrow().report.clone();
        let made = UNIX_EPOCH + Duration::from_millis(report.wall_ms);
        let stalled_since = self.supervisor.view().borrow().stalled_since;
        let stall_cause = self.supervisor.view().borrow().facts().stall_cause;
        vec![Reported {
            node: self.id,
            name: self.name.clone(),
            // A clock that was set back makes it new.
            age: made.elapsed().unwrap_or_default(),
            report,
            shed_level: self.ingress.shed_level(),
            stalled_for: stalled_since.map(|since| since.elapsed()),
            stall_cause,
            gates: None,
            request_outcomes: None,
            capacity: self.supervisor.capacity().engine,
        }]
    }

    fn ingress_stats(&self) -> &Arc<IngressStats> {
        &self.ingress_stats
    }

    fn not_ready(&self, origin: Option<NodeId>) -> Vec<String> {
        self.ingress.not_ready(origin)
    }

    fn loaded(&self, origin: Option<NodeId>) -> Vec<ModelName> {
        self.ingress.loaded(origin)
    }
}
