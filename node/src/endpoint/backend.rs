//! The node's own `/v1`: the engine here, without network or coordinator, and the rest of the
//! cluster for what is not here.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use axum::body::Body;
use axum::http::Response;
use pomona_api::{
    Access, Backend, ErrorReply, GenerationStream, IngressStats, Reported, SamplingCache, TextCache,
    UsageLog, VisionCache,
};
use pomona_common::policy::timeouts::ProgressTimeouts;
use pomona_common::protocol::batch_call::BatchCall;
use pomona_common::vision::VisionSpec;
use pomona_common::{
    Aliases, Class, Failure, ModelName, ModelRecord, NodeId, Request, SamplingDefaults, Slo, TextRequest,
};
use pomona_text::ModelText;

use crate::endpoint::batch_proxy::BatchProxy;
use crate::endpoint::ingress::Ingress;
use crate::machine::reporter::Reporter;
use crate::store::Store;
use crate::supervisor::Supervisor;

pub(crate) struct NodeBackend {
    id: NodeId,
    name: String,
    store: Store,
    supervisor: Supervisor,
    ingress: Ingress,
    batches: BatchProxy,
    reporter: Reporter,
    texts: TextCache,
    /// Settings of models that are stored elsewhere.
    fetched_sampling: SamplingCache,
    fetched_visions: VisionCache,
    ingress_stats: Arc<IngressStats>,
    access: Access,
    usage: UsageLog,
}

impl NodeBackend {
    pub(crate) fn new(
        id: NodeId,
        name: String,
        store: Store,
        supervisor: Supervisor,
        (ingress, batches): (Ingress, BatchProxy),
        reporter: Reporter,
        (ingress_stats, access, usage): (Arc<IngressStats>, Access, UsageLog),
    ) -> Self {
        Self {
            id,
            name,
            store,
            supervisor,
            ingress,
            batches,
            reporter,
            texts: TextCache::default(),
            fetched_sampling: SamplingCache::default(),
            fetched_visions: VisionCache::default(),
            ingress_stats,
            access,
            usage,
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

    fn is_node(&self) -> bool {
        true
    }

    fn usable_context(&self, model: &ModelRecord) -> Option<u32> {
        let usable = self.ingress.usable_context(&model.name)?;
        Some(usable.min(model.context))
    }

    fn timeouts(&self) -> ProgressTimeouts {
        self.ingress.timeouts
    }

    fn aliases(&self) -> Aliases {
        self.ingress.aliases()
    }

    async fn text(&self, model: &ModelRecord) -> Result<Arc<ModelText>, Failure> {
        let (store, ingress, name) = (self.store.clone(), self.ingress.clone(), model.name.clone());
        let here = self.is_stored(model);
        let load = || async move {
            if !here {
                return ingress.fetch_text(&name).await;
            }
            let internal = |detail: String| Failure::Internal { detail };
            tokio::task::spawn_blocking(move || store.text(&name))
                .await
                .map_err(|error| internal(error.to_string()))?
                .map_err(|error| internal(error.to_string()))
        };
        self.texts.get(model, load).await
    }

    fn truncates(&self, model: &ModelName) -> bool {
        self.ingress.truncates(model)
    }

    async fn sampling_defaults(&self, model: &ModelRecord) -> SamplingDefaults {
        let own = match self.store.settings(model) {
            Some(stored) => stored.sampling,
            None => self.fetched_sampling.get(model, self.ingress.fetch_sampling(&model.name)).await,
        };
        self.ingress.sampling_overrides(&model.name).or(own.unwrap_or_default())
    }

    async fn vision(&self, model: &ModelRecord) -> Result<Option<VisionSpec>, Failure> {
        if let Some(stored) = self.store.settings(model) {
            return stored.vision.ok_or_else(|| Failure::vision_unknown(&model.name));
        }
        if let Some(known) = self.fetched_visions.known(model) {
            return Ok(known);
        }
        // Failures are not remembered: the cache would lose their reason.
        let vision = self.ingress.fetch_vision(&model.name).await?;
        let kept = self.fetched_visions.get(model, std::future::ready(Some(vision))).await;
        kept.ok_or_else(|| Failure::vision_unknown(&model.name))
    }

    async fn generate(
        &self,
        request: Request,
        text: Result<&TextRequest, &'static str>,
    ) -> Result<GenerationStream, Failure> {
        self.ingress.generate(request, text).await
    }

    /// Background work leaves a node that sheds it, but the keystrokes that need this cache stay.
    async fn fill_cache(&self, request: Request) -> Result<GenerationStream, Failure> {
        if request.pools.is_any() && self.loaded().contains(&request.model) {
            return self.ingress.generate_here(request).await;
        }
        let for_clouds = Err("the request only fills the cache");
        self.ingress.generate(request, for_clouds).await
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
        vec![Reported {
            node: self.id,
            name: self.name.clone(),
            // A clock that was set back makes it new.
            age: made.elapsed().unwrap_or_default(),
            report,
            shed_level: self.ingress.shed_level(),
            stalled_for: self.supervisor.view().borrow().stalled_since.map(|since| since.elapsed()),
            gates: None,
            capacity: self.supervisor.capacity().engine,
        }]
    }

    fn ingress_stats(&self) -> &Arc<IngressStats> {
        &self.ingress_stats
    }

    fn not_ready(&self) -> Vec<String> {
        if self.ingress.has_elsewhere() {
            return Vec::new();
        }
        let view = self.supervisor.view();
        let view = view.borrow();
        let mut failing = Vec::new();
        if view.pid.is_none() {
            failing.push("the engine is not running".to_owned());
        }
        if view.loaded.is_empty() {
            failing.push(view.blocked().unwrap_or_else(|| "no model is loaded yet".to_owned()));
        }
        failing
    }

    fn loaded(&self) -> Vec<ModelName> {
        self.supervisor.view().borrow().loaded.iter().cloned().collect()
    }
}
