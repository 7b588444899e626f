//! The [`Backend`] trait, which node and coordinator implement. Beside it are the parts that their implementations
//! share, and the look-ups of a model's name, context and vision.

pub(crate) mod context_limit;
pub(crate) mod default_model;
pub(crate) mod fingerprint;
pub(crate) mod naming;
pub(crate) mod private_names;
pub(crate) mod stop_handle;
pub(crate) mod text_cache;

use std::future::Future;
use std::sync::Arc;

use axum::body::Body;
use axum::http::Response;
use pomona_common::policy::timeouts::ProgressTimeouts;
use pomona_common::protocol::batch_call::BatchCall;
use pomona_common::protocol::generation::GenerationEvent;
use pomona_common::version_settings::VersionSettings;
use pomona_common::{
    Aliases, AnswerSource, CallerId, Class, Effort, Failure, ModelName, ModelRecord, NodeId, Request,
    SamplingDefaults, Slo, TextRequest,
};
use pomona_text::ModelText;
use tokio::sync::mpsc;

use crate::access::{Access, Caller};
use crate::backend::stop_handle::StopHandle;
use crate::http::error::ErrorReply;
use crate::telemetry::health::ClusterHealth;
use crate::telemetry::ingress_stats::IngressStats;
use crate::telemetry::reported::Reported;
use crate::telemetry::usage::UsageLog;

/// An answer being made. Dropping it cancels it, wherever it is.
#[derive(Debug)]
pub struct GenerationStream {
    pub source: AnswerSource,
    /// Events after the grant. The end of the channel without `Finished` or `Failed` means that
    /// the node went away.
    pub events: mpsc::Receiver<GenerationEvent>,
    /// Ends it, but for its last event.
    pub stop_handle: StopHandle,
}

/// Why a coordinator refuses clients and nodes: its keys and models may be out of date.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Suspension {
    #[error("this coordinator was removed from the cluster")]
    Removed,
    #[error("this coordinator is refused as a duplicate, since a copy of it runs on another machine")]
    Duplicate,
}

impl Suspension {
    pub(crate) fn code(self) -> &'static str {
        match self {
            Self::Removed => "coordinator_removed",
            Self::Duplicate => "coordinator_duplicate",
        }
    }
}

/// Answers requests that are resolved to token ids.
pub trait Backend: Send + Sync + 'static {
    fn access(&self) -> &Access;

    fn usage(&self) -> &UsageLog;

    /// Models that may be asked for.
    fn models(&self) -> Vec<ModelRecord>;

    fn model(&self, name: &str) -> Option<ModelRecord>;

    /// Models that the cluster had when this endpoint last reached it, and that are unreachable.
    fn unreachable_models(&self) -> Vec<ModelRecord> {
        Vec::new()
    }

    /// The failure of a request for one of [`Self::unreachable_models`].
    fn unreachable_failure(&self, model: String) -> Failure {
        Failure::Unreachable { model }
    }

    /// Whether this endpoint rarely looks for its cluster, because that has been unreachable for a while.
    fn is_away(&self) -> bool {
        false
    }

    /// Looks for the cluster at once, and waits briefly for it.
    fn redial(&self) -> impl Future<Output = ()> + Send {
        async {}
    }

    /// The reason for which models or aliases may be missing here. An unknown name then gets an error that clients retry.
    fn why_models_may_be_missing(&self) -> Option<&'static str> {
        None
    }

    /// Whether this is a node's endpoint, which prefers its own machine.
    fn is_node(&self) -> bool {
        false
    }

    /// Largest usable context of a model on any node that serves a client on the machine of the node `origin`, in tokens
    /// of prompt and answer. `None` when no such node has reported one.
    fn usable_context(&self, model: &ModelRecord, origin: Option<NodeId>) -> Option<u32>;

    /// Whether only nodes that decline such a client have a model.
    fn is_declined(&self, _model: &ModelName, _origin: Option<NodeId>) -> bool {
        false
    }

    fn aliases(&self) -> Aliases;

    /// The text side of a model, loaded on first use.
    fn text(&self, model: &ModelRecord) -> impl Future<Output = Result<Arc<ModelText>, Failure>> + Send;

    /// The reasoning effort that operators have set for requests that name none.
    fn default_effort(&self, _model: &ModelName) -> Option<Effort> {
        None
    }

    /// The operators' values for the sampling fields that a request omits. They come before the model's own.
    fn sampling_overrides(&self, _model: &ModelName) -> SamplingDefaults {
        SamplingDefaults::default()
    }

    /// A version's own sampling defaults and vision; `None` until a machine that stores it has told them.
    fn settings(&self, model: &ModelRecord) -> Option<VersionSettings>;

    /// Whether an encoder cuts long inputs where a request does not decide.
    fn truncates(&self, model: &ModelName) -> bool;

    /// The node on this endpoint's machine.
    fn own_node(&self) -> Option<NodeId> {
        None
    }

    /// Starts an answer: comes back when a slot is granted or refused. `text` is the same request for a cloud, or
    /// why none may answer it.
    fn generate(
        &self,
        request: Request,
        text: Result<&TextRequest, &'static str>,
    ) -> impl Future<Output = Result<GenerationStream, Failure>> + Send;

    /// The catalogue's version of a model, if this machine has an older one and other machines are in reach.
    fn newer_version(&self, _own: &ModelRecord) -> Option<ModelRecord> {
        None
    }

    /// Whether another machine may be asked for a request, so that it is worth preparing for the newer version too.
    fn may_leave(&self, _request: &Request) -> bool {
        true
    }

    /// As [`Self::generate`], but every other machine gets `newer` in place of `own`.
    fn generate_either(
        &self,
        own: Request,
        _newer: Request,
        text: Result<&TextRequest, &'static str>,
    ) -> impl Future<Output = Result<GenerationStream, Failure>> + Send {
        self.generate(own, text)
    }

    /// Starts a part of a list whose batch class is only a guess, and returns the class in which it runs.
    fn start_guessed_batch(
        &self,
        part: Request,
    ) -> impl Future<Output = Result<(GenerationStream, Class), Failure>> + Send {
        async { Ok((self.generate(part, Err(NO_CLOUD_FOR_VECTORS)).await?, Class::Batch)) }
    }

    /// Starts a request that only fills the cache. That is of use where the caller's next request will run.
    fn fill_cache(&self, request: Request) -> impl Future<Output = Result<GenerationStream, Failure>> + Send {
        self.generate(request, Err("the request only fills the cache"))
    }

    /// Sends a [prewarming](pomona_common::Task::Prewarm) to `node`, which then owns it.
    fn prewarm(&self, request: Request, node: NodeId) -> impl Future<Output = Result<(), Failure>> + Send;

    /// Has a model unloaded from this machine once its answers have ended. The error says why it stays, and the remedy.
    fn unload(&self, _model: &ModelName) -> impl Future<Output = Result<(), String>> + Send {
        std::future::ready(Ok(()))
    }

    /// Has a coordinator answer a call of the Batch or Files API. Both bodies are streams of any length.
    fn batch_api(
        &self,
        call: BatchCall,
        body: Body,
    ) -> impl Future<Output = Result<Response<Body>, ErrorReply>> + Send;

    /// Last reports of the nodes behind this endpoint.
    fn reports(&self) -> Vec<Reported>;

    /// Health of the cluster for a client on the machine of the node `origin`. Only coordinators know it.
    fn health(&self, _origin: Option<NodeId>) -> Option<ClusterHealth> {
        None
    }

    /// Service level of a class.
    fn slo(&self, class: Class) -> Slo;

    /// Time without progress after which this endpoint ends an answer.
    fn timeouts(&self) -> ProgressTimeouts;

    fn ingress_stats(&self) -> &Arc<IngressStats>;

    /// Why this endpoint refuses all requests, if it does.
    fn suspension(&self) -> Option<Suspension> {
        None
    }

    /// Reasons why this endpoint is not ready for a client on the machine of the node `origin`, if any.
    fn not_ready(&self, origin: Option<NodeId>) -> Vec<String>;

    /// Models that some node has loaded now for such a client.
    fn loaded(&self, origin: Option<NodeId>) -> Vec<ModelName>;
}

/// The reason why no cloud embeds or reranks.
pub const NO_CLOUD_FOR_VECTORS: &str = "the vectors and scores of another model are not comparable";

/// The node on a caller's machine, by which a node tells its owner's requests from other people's.
pub(crate) fn origin_of(backend: &impl Backend, caller: &Caller) -> Option<NodeId> {
    caller.origin(|| backend.own_node())
}

pub(crate) fn caller_id(backend: &impl Backend, caller: &Caller) -> CallerId {
    CallerId::new(caller.cache_salt(), origin_of(backend, caller))
}

/// Whether the cluster's own engines show images to a model. An adopted server's abilities are unknown.
pub fn sees<B: Backend>(backend: &B, model: &ModelRecord) -> bool {
    let is_chat = model.known_task().is_some_and(|task| task.is_chat());
    is_chat && backend.settings(model).is_some_and(|settings| settings.vision.is_some())
}
