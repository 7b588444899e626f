//! What the backends of tests have in common.

use std::sync::{Arc, Mutex};

use axum::body::Body;
use axum::http::{Response, StatusCode};
use futures_util::StreamExt;
use pomona_common::policy::timeouts::ProgressTimeouts;
use pomona_common::protocol::batch_call::BatchCall;
use pomona_common::protocol::control::TextBundle;
use pomona_common::version_settings::VersionSettings;
use pomona_common::{
    Aliases, AnswerSource, Class, Failure, GenerationEvent, ModelDigests, ModelName, ModelRecord, NodeId,
    Request, Slo, TextRequest,
};
use pomona_text::ModelText;
use serde_json::json;
use tokio::sync::mpsc::{Receiver, Sender};
use tokio::task::JoinSet;

use crate::{
    Access, Backend, ErrorReply, GenerationStream, IngressStats, Reported, UsageLog, json_response, stop_pair,
};

pub(super) type Events = Receiver<GenerationEvent>;

/// A backend that has a model of every name, unless it says otherwise.
pub(super) trait Fake: Send + Sync + 'static {
    const LISTED: &'static [&'static str] = &["m"];
    const USABLE_CONTEXT: Option<u32> = None;

    fn base(&self) -> &Base;

    fn weights_digest(_model: &str) -> String {
        String::new()
    }

    fn has_model(_name: &str) -> bool {
        true
    }

    fn aliases_in_force(&self) -> Aliases {
        Aliases::default()
    }

    fn cuts_long_inputs(&self) -> bool {
        false
    }

    fn text_bundle(&self, model: &ModelRecord) -> TextBundle;

    fn version_settings(&self, _model: &ModelRecord) -> Option<VersionSettings> {
        Some(VersionSettings::default())
    }

    /// `text` is the request for a cloud, if one may answer.
    fn source(&self, _text: Option<&TextRequest>) -> AnswerSource {
        AnswerSource::Node(NodeId::from_bits(1))
    }

    fn start(&self, request: Request, may_spill: bool) -> Result<Events, Failure>;

    fn on_prewarm(&self, _request: Request) {}
}

pub(super) struct Base {
    pub(super) access: Access,
    tasks: Mutex<JoinSet<()>>,
    usage: UsageLog,
    stats: Arc<IngressStats>,
    _folder: tempfile::TempDir,
}

impl Base {
    pub(super) fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        Self {
            access: Access::new(false, 1),
            tasks: Mutex::default(),
            usage: UsageLog::start(folder.path()).unwrap(),
            stats: Arc::default(),
            _folder: folder,
        }
    }

    /// Runs a task that sends events, with room for `capacity` unread ones.
    pub(super) fn spawn<F: Future<Output = ()> + Send + 'static>(
        &self,
        capacity: usize,
        task: impl FnOnce(Sender<GenerationEvent>) -> F,
    ) -> Events {
        let (sender, events) = tokio::sync::mpsc::channel(capacity);
        self.tasks.lock().unwrap().spawn(task(sender));
        events
    }
}

/// A bundle without special tokens.
pub(super) fn bundle(tokenizer: &str, template: &str, vocab: u32) -> TextBundle {
    TextBundle {
        tokenizer_json: tokenizer.into(),
        chat_template: template.into(),
        stop_tokens: Vec::new(),
        bos_token: String::new(),
        eos_token: String::new(),
        add_bos: false,
        vocab,
    }
}

impl<T: Fake> Backend for T {
    fn access(&self) -> &Access {
        &self.base().access
    }

    fn usage(&self) -> &UsageLog {
        &self.base().usage
    }

    fn models(&self) -> Vec<ModelRecord> {
        T::LISTED.iter().filter_map(|name| self.model(name)).collect()
    }

    fn model(&self, name: &str) -> Option<ModelRecord> {
        Some(ModelRecord {
            name: name.parse().ok().filter(|_| T::has_model(name))?,
            digests: ModelDigests { weights: T::weights_digest(name), ..ModelDigests::default() },
            weight_bytes: 1,
            dequantized_bytes: 1,
            kv_bytes_per_token: 1,
            context: 2048,
            created_s: 0,
        })
    }

    async fn prewarm(&self, request: Request, _node: NodeId) -> Result<(), Failure> {
        self.on_prewarm(request);
        Ok(())
    }

    fn usable_context(&self, _: &ModelRecord, _origin: Option<NodeId>) -> Option<u32> {
        T::USABLE_CONTEXT
    }

    fn aliases(&self) -> Aliases {
        self.aliases_in_force()
    }

    fn truncates(&self, _: &ModelName) -> bool {
        self.cuts_long_inputs()
    }

    async fn text(&self, model: &ModelRecord) -> Result<Arc<ModelText>, Failure> {
        Ok(Arc::new(ModelText::new(self.text_bundle(model)).unwrap()))
    }

    fn settings(&self, model: &ModelRecord) -> Option<VersionSettings> {
        self.version_settings(model)
    }

    async fn generate(
        &self,
        request: Request,
        text: Result<&TextRequest, &'static str>,
    ) -> Result<GenerationStream, Failure> {
        Ok(GenerationStream {
            source: self.source(text.ok()),
            events: self.start(request, text.is_ok())?,
            stop_handle: stop_pair().0,
        })
    }

    /// Answers with the call and the length of its body.
    async fn batch_api(&self, call: BatchCall, body: Body) -> Result<Response<Body>, ErrorReply> {
        let (mut parts, mut bytes) = (body.into_data_stream(), 0);
        while let Some(part) = parts.next().await {
            bytes += part.unwrap().len();
        }
        Ok(json_response(StatusCode::OK, &json!({ "call": call, "bytes": bytes })))
    }

    fn reports(&self) -> Vec<Reported> {
        Vec::new()
    }

    fn slo(&self, class: Class) -> Slo {
        Slo::of(class)
    }

    fn timeouts(&self) -> ProgressTimeouts {
        ProgressTimeouts { progress_s: 100, batch_progress_s: 100, min_prefill_tok_s: 2 }
    }

    fn ingress_stats(&self) -> &Arc<IngressStats> {
        &self.base().stats
    }

    fn not_ready(&self, _origin: Option<NodeId>) -> Vec<String> {
        Vec::new()
    }

    fn loaded(&self, _origin: Option<NodeId>) -> Vec<ModelName> {
        Vec::new()
    }
}
