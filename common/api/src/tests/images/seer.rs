//! A backend with the tokenizer of a tiny Qwen, and conversations with an image in every protocol.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use axum::Router;
use axum::body::Body;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use pomona_common::protocol::control::TextBundle;
use pomona_common::version_settings::VersionSettings;
use pomona_common::vision::{VisionFamily, VisionSpec, is_image_id};
use pomona_common::{AnswerSource, Failure, ModelDigests, ModelRecord, NodeId, Request, TextRequest};
use pomona_text::ModelText;
use serde_json::{Value, json};
use tower_service::Service;

use crate::request::completion::Protocol;
use crate::tests::fake::{Base, Events, Fake, bundle};
use crate::tests::finished;

pub(super) const IMAGE_TOKEN: u32 = 261;
const VOCAB: u32 = 288;

pub(super) fn fixture(name: &str) -> Vec<u8> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../node/engine/tests/vision/qwen3_5");
    std::fs::read(folder.join(name)).unwrap()
}

pub(super) fn data_url(file: &[u8]) -> String {
    format!("data:image/png;base64,{}", STANDARD.encode(file))
}

fn text_bundle() -> TextBundle {
    let text = |name: &str| String::from_utf8(fixture(name)).unwrap();
    bundle(&text("tokenizer.json"), &text("chat_template.jinja"), VOCAB)
}

/// The text of a prompt, without its images.
pub(super) fn prompt_text(request: &Request) -> String {
    let ids: Vec<_> = request.prompt.iter().copied().filter(|id| !is_image_id(*id)).collect();
    ModelText::new(text_bundle()).unwrap().text_of(&ids)
}

/// Where requests go.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Cluster {
    Current,
    /// The model's holder is back after the first look-up of a model's settings.
    Reconnecting,
    /// A cloud takes all that it may.
    Full,
}

/// Its model `m` sees, `blind` does not, and `adopted` is another server's.
pub(super) struct Seer {
    cluster: Cluster,
    was_asked: AtomicBool,
    requests: Mutex<Vec<Request>>,
    pub(super) cloud_bodies: Mutex<Vec<Arc<str>>>,
    base: Base,
}

impl Seer {
    pub(super) fn new(cluster: Cluster) -> Arc<Self> {
        Arc::new(Self {
            cluster,
            was_asked: AtomicBool::new(false),
            requests: Mutex::default(),
            cloud_bodies: Mutex::default(),
            base: Base::new(),
        })
    }

    /// The requests that were accepted since the last call.
    pub(super) fn take(&self) -> Vec<Request> {
        std::mem::take(&mut *self.requests.lock().unwrap())
    }

    /// Status and text of the response. A null body makes it a GET.
    pub(super) async fn send(self: &Arc<Self>, path: &str, body: &Value) -> (u16, String) {
        let method = if body.is_null() { "GET" } else { "POST" };
        let request = axum::http::Request::builder().method(method).uri(path);
        let request = request.body(Body::from(body.to_string())).unwrap();
        let mut router = crate::router(self.clone(), Path::new("unused"), Router::new());
        let (head, body) = router.call(request).await.unwrap().into_parts();
        let bytes = axum::body::to_bytes(body, usize::MAX).await.unwrap();
        (head.status.as_u16(), String::from_utf8_lossy(&bytes).into_owned())
    }

    /// The body of a successful response.
    pub(super) async fn ask(self: &Arc<Self>, path: &str, body: &Value) -> Value {
        let (status, text) = self.send(path, body).await;
        assert_eq!(status, 200, "{path}: {text}");
        serde_json::from_str(&text).unwrap()
    }
}

impl Fake for Seer {
    const LISTED: &'static [&'static str] = &["m", "blind", "adopted"];

    fn base(&self) -> &Base {
        &self.base
    }

    fn weights_digest(model: &str) -> String {
        match model {
            "adopted" => ModelDigests::adopted("ab").weights,
            _ => String::new(),
        }
    }

    fn text_bundle(&self, _: &ModelRecord) -> TextBundle {
        text_bundle()
    }

    fn version_settings(&self, model: &ModelRecord) -> Option<VersionSettings> {
        let is_known = self.was_asked.swap(true, Ordering::Relaxed) || self.cluster != Cluster::Reconnecting;
        let spec = VisionSpec { family: VisionFamily::Qwen { cell: 32 }, image_token: IMAGE_TOKEN };
        let vision = (model.name.as_str() != "blind").then_some(spec);
        is_known.then(|| VersionSettings { vision, ..VersionSettings::default() })
    }

    fn source(&self, text: Option<&TextRequest>) -> AnswerSource {
        let Some(text) = text.filter(|_| self.cluster == Cluster::Full) else {
            return AnswerSource::Node(NodeId::from_bits(1));
        };
        self.cloud_bodies.lock().unwrap().extend(text.body.clone());
        AnswerSource::Cloud("far".parse().unwrap())
    }

    fn start(&self, request: Request, _: bool) -> Result<Events, Failure> {
        self.requests.lock().unwrap().push(request);
        Ok(self.base.spawn(1, |sender| async move {
            let _ = sender.send(finished()).await;
        }))
    }
}

/// Where a conversation has its image.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Turn {
    Last,
    Earlier,
    ToolResult,
}

/// A body that asks "Which colour?" after an image.
pub(super) fn conversation(protocol: Protocol, turn: Turn, url: &str) -> Value {
    let mut message = user_message(protocol, url);
    let items = match turn {
        Turn::Last => vec![message],
        Turn::Earlier => vec![
            message,
            json!({ "role": "assistant", "content": "Red." }),
            json!({ "role": "user", "content": "Sure?" }),
        ],
        Turn::ToolResult => {
            message["role"] = "tool".into();
            let [call, result] = call_and_result(protocol, &message);
            vec![json!({ "role": "user", "content": "Look." }), call, result]
        }
    };
    let field = match protocol {
        Protocol::Responses => "input",
        _ => "messages",
    };
    json!({ "model": "m", "stream": false, field: items })
}

fn user_message(protocol: Protocol, url: &str) -> Value {
    let (text, data) = ("Which colour?", url.split_once(',').map(|(_, data)| data));
    let image = match (protocol, data) {
        (Protocol::OllamaChat, _) => {
            return json!({ "role": "user", "content": text, "images": [data.unwrap_or(url)] });
        }
        (Protocol::Messages, Some(data)) => {
            json!({ "type": "image", "source": { "type": "base64", "media_type": "image/jpeg", "data": data } })
        }
        (Protocol::Messages, None) => json!({ "type": "image", "source": { "type": "url", "url": url } }),
        (Protocol::Responses, _) => json!({ "type": "input_image", "image_url": url }),
        _ => json!({ "type": "image_url", "image_url": { "url": url } }),
    };
    json!({ "role": "user", "content": [image, { "type": "text", "text": text }] })
}

/// `result` is in the form of chats.
fn call_and_result(protocol: Protocol, result: &Value) -> [Value; 2] {
    let content = &result["content"];
    match protocol {
        Protocol::Messages => [
            json!({ "role": "assistant", "content": [{ "type": "tool_use", "id": "c", "name": "look", "input": {} }] }),
            json!({ "role": "user", "content": [{ "type": "tool_result", "tool_use_id": "c", "content": content }] }),
        ],
        Protocol::Responses => [
            json!({ "type": "function_call", "call_id": "c", "name": "look", "arguments": "{}" }),
            json!({ "type": "function_call_output", "call_id": "c", "output": content }),
        ],
        _ => [
            json!({ "role": "assistant", "tool_calls": [{ "id": "c", "function": { "name": "look", "arguments": {} } }] }),
            result.clone(),
        ],
    }
}
