//! Requests in every protocol, against a backend that plays a script.

mod attachments;
mod batch_lines;
mod batch_routes;
mod callers;
mod cursor;
mod default_alias;
mod encoders;
mod fake;
mod field_names;
mod fill;
mod final_message;
mod images;
mod limits;
mod many_answers;
mod model_files;
mod obeyed_fields;
mod ollama;
mod origins;
mod outcomes;
mod prewarming;
mod protocols;
mod reasoning;
mod reciter;
mod reuse;
mod shown_schema;
mod spoiled;
mod timing;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::http::HeaderMap;
use pomona_common::protocol::control::TextBundle;
use pomona_common::{Accounting, Class, Failure, FinishReason, GenerationEvent, ModelRecord, Request};
use serde_json::{Value, json};

use self::fake::{Base, Events, Fake, bundle};
use crate::Backend;
use crate::access::Caller;
use crate::protocols::handlers::complete;
use crate::request::completion::{Endpoint, Protocol};

/// Events, each after so many seconds of silence. The target hangs after the last one.
type Script = Vec<(u64, GenerationEvent)>;

/// One token for each `a`; other characters do not occur in its prompts.
const TOKENIZER: &str = r#"{"version":"1.0","model":{"type":"BPE","vocab":{"a":0},"merges":[]}}"#;
const TEMPLATE: &str =
    "{% for m in messages %}{{ m.content }}{% endfor %}{% if add_generation_prompt %}aaaa{% endif %}";
const CHATS: [Protocol; 3] = [Protocol::Chat, Protocol::Responses, Protocol::Messages];

struct Scripted {
    script: Result<Script, Failure>,
    boundaries: Mutex<Vec<u32>>,
    base: Base,
}

impl Fake for Scripted {
    const USABLE_CONTEXT: Option<u32> = Some(512);

    fn base(&self) -> &Base {
        &self.base
    }

    fn text_bundle(&self, _: &ModelRecord) -> TextBundle {
        bundle(TOKENIZER, TEMPLATE, 1)
    }

    fn start(&self, request: Request, _: bool) -> Result<Events, Failure> {
        *self.boundaries.lock().unwrap() = request.hints.boundaries;
        let script = self.script.clone()?;
        Ok(self.base.spawn(1, |sender| async move {
            for (silence_s, event) in script {
                tokio::time::sleep(Duration::from_secs(silence_s)).await;
                let _ = sender.send(event).await;
            }
            sender.closed().await;
        }))
    }
}

fn scripted(script: Result<Script, Failure>) -> Arc<Scripted> {
    Arc::new(Scripted { script, boundaries: Mutex::default(), base: Base::new() })
}

/// A request whose prompt has so many tokens. Chats have a system prompt of 200.
fn body(protocol: Protocol, tokens: usize, stream: bool) -> Value {
    let (system, user) = ("a".repeat(200), "a".repeat(tokens - 204));
    let mut body = match protocol {
        Protocol::Chat | Protocol::OllamaChat => {
            json!({ "messages": [{ "role": "system", "content": system }, { "role": "user", "content": user }] })
        }
        Protocol::Messages => {
            json!({ "system": system, "messages": [{ "role": "user", "content": user }], "max_tokens": 9 })
        }
        Protocol::Responses => json!({ "instructions": system, "input": user }),
        Protocol::OllamaGenerate => json!({ "system": system, "prompt": user }),
        Protocol::Text | Protocol::Infill | Protocol::Embeddings => json!({ "prompt": "a".repeat(tokens) }),
    };
    body["model"] = "m".into();
    body["stream"] = stream.into();
    body
}

/// Status and text of the response. Each test has a lane to itself or a free thread in it, since a paused clock would
/// jump over a wait for another test.
async fn ask(backend: &Arc<Scripted>, protocol: Protocol, class: Class, body: &Value) -> (u16, String) {
    ask_with(backend, Endpoint { protocol, class: Some(class) }, &HeaderMap::new(), body).await
}

async fn ask_with(
    backend: &Arc<Scripted>,
    endpoint: Endpoint,
    headers: &HeaderMap,
    body: &Value,
) -> (u16, String) {
    let caller = Caller::default();
    let response = complete(backend, endpoint, &caller, headers, body.to_string().into());
    let response = Box::pin(response).await;
    let status = response.status().as_u16();
    let bytes = axum::body::to_bytes(response.into_body(), usize::MAX).await.unwrap();
    (status, String::from_utf8_lossy(&bytes).into_owned())
}

fn finished() -> GenerationEvent {
    GenerationEvent::Finished { reason: FinishReason::Stop, accounting: Accounting::default() }
}

#[tokio::test]
async fn every_protocol_gets_its_context_error_in_tokens() {
    let (tokens, context) = (600, 512);
    let exceeded = Failure::ContextExceeded { tokens, context };
    let after_grant =
        |failure| Ok(vec![(0, GenerationEvent::Granted), (0, GenerationEvent::Failed(failure))]);
    for (script, tokens) in [
        (Err(exceeded.clone()), 600),
        (after_grant(exceeded), 600),
        // Beyond the trained context.
        (Err(Failure::NodeLost), 3000),
    ] {
        let backend = scripted(script);
        for protocol in CHATS.into_iter().chain([Protocol::Text]) {
            let parts = match protocol {
                Protocol::Messages => {
                    ["invalid_request_error", &format!("prompt is too long: {tokens} tokens > 512 maximum")]
                        .map(String::from)
                }
                _ => [
                    "context_length_exceeded",
                    &format!("is 512 tokens. However, your messages resulted in {tokens} tokens"),
                ]
                .map(String::from),
            };
            for stream in [false, true] {
                let body = body(protocol, tokens, stream);
                let (status, text) = ask(&backend, protocol, Class::Interactive, &body).await;
                let has_begun = stream && backend.script.is_ok();
                assert_eq!(status, if has_begun { 200 } else { 400 }, "{text}");
                assert!(parts.iter().all(|part| text.contains(part)), "{protocol:?}: {text}");
            }
        }
    }
}

#[tokio::test]
async fn all_chat_protocols_carry_prefix_boundaries() {
    for protocol in CHATS {
        let backend = scripted(Ok(vec![(0, finished())]));
        let (status, text) = ask(&backend, protocol, Class::Interactive, &body(protocol, 400, false)).await;
        assert_eq!(status, 200, "{text}");
        assert_eq!(*backend.boundaries.lock().unwrap(), [200, 396], "{protocol:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn requests_time_out_only_without_progress() {
    let granted = (0, GenerationEvent::Granted);
    let prefill = vec![(99, GenerationEvent::Progress); 50];
    for (events, last_silence_s, expected) in [
        (prefill.clone(), 99, 200),
        (prefill, 101, 408),
        // An older node is silent while it prefills 400 tokens.
        (Vec::new(), 299, 200),
        (Vec::new(), 301, 408),
    ] {
        let script = [vec![granted.clone()], events, vec![(last_silence_s, finished())]].concat();
        let body = body(Protocol::Chat, 400, false);
        let (status, text) = ask(&scripted(Ok(script)), Protocol::Chat, Class::Batch, &body).await;
        assert_eq!(status, expected, "{last_silence_s}: {text}");
    }
    // Clients that ignore comments get an event as often; a response also begins with one.
    for (protocol, event, count) in [
        (Protocol::Messages, "event: ping\n", 40),
        (Protocol::Responses, "event: response.in_progress\n", 41),
        (Protocol::Chat, r#""delta":{},"logprobs":null,"finish_reason":null"#, 40),
    ] {
        let backend = scripted(Ok(vec![granted.clone(), (202, finished())]));
        let (_, text) = ask(&backend, protocol, Class::Batch, &body(protocol, 400, true)).await;
        assert_eq!(text.matches(event).count(), count, "{text}");
    }
}

#[test]
fn models_show_the_usable_and_the_trained_context() {
    let backend = scripted(Ok(Vec::new()));
    let listed = crate::endpoint::model_list::model_json(&*backend, "m", &backend.models()[0], false, None);
    assert_eq!(listed["context_window"], 512);
    assert_eq!(listed["trained_context_window"], 2048);
}
