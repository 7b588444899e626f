//! Answers whose node finds its weights spoiled.

use std::sync::{Arc, Mutex};

use axum::http::HeaderMap;
use pomona_common::protocol::control::TextBundle;
use pomona_common::{Chunk, Failure, GenerationEvent, ModelRecord, Request, limits};
use serde_json::{Value, json};

use super::fake::{Base, Events, Fake, bundle};
use super::{TEMPLATE, finished};
use crate::access::Caller;
use crate::protocols::handlers::complete;
use crate::request::completion::{Endpoint, Protocol};

const TOKENIZER: &str =
    r#"{"version":"1.0","decoder":{"type":"Fuse"},"model":{"type":"BPE","vocab":{"a":0,"x":1},"merges":[]}}"#;

/// Its first answers are the wrong token `x`, and all others are `a`.
struct Spoiling {
    wrong_answers: usize,
    /// The first of the wrong answers finish before the canary runs.
    unnoticed: usize,
    started: Mutex<usize>,
    base: Base,
}

impl Fake for Spoiling {
    fn base(&self) -> &Base {
        &self.base
    }

    fn text_bundle(&self, _: &ModelRecord) -> TextBundle {
        bundle(TOKENIZER, TEMPLATE, 2)
    }

    fn start(&self, request: Request, _: bool) -> Result<Events, Failure> {
        assert!(request.resume.is_empty(), "a spoiled answer is continued");
        let mut started = self.started.lock().unwrap();
        let is_wrong = *started < self.wrong_answers;
        let last = if is_wrong && *started >= self.unnoticed {
            GenerationEvent::Failed(Failure::SpoiledAnswer)
        } else {
            finished()
        };
        *started += 1;

        let chunk = Chunk { position: 0, tokens: vec![u32::from(is_wrong)], logprobs: Vec::new() };
        Ok(self.base.spawn(3, |sender| async move {
            for event in [GenerationEvent::Granted, GenerationEvent::Chunk(chunk), last] {
                let _ = sender.send(event).await;
            }
        }))
    }
}

/// The status and the body of a plain completion, and the number of answers that were started for it.
async fn ask(wrong_answers: usize, unnoticed: usize, mut body: Value) -> (u16, String, usize) {
    let backend = Arc::new(Spoiling { wrong_answers, unnoticed, started: Mutex::new(0), base: Base::new() });
    body["model"] = "m".into();
    body["prompt"] = "aaa".into();

    let (caller, headers) = (Caller::default(), HeaderMap::new());
    let endpoint = Endpoint { protocol: Protocol::Text, class: None };
    let response = Box::pin(complete(&backend, endpoint, &caller, &headers, body.to_string().into())).await;

    let status = response.status().as_u16();
    let bytes = axum::body::to_bytes(response.into_body(), usize::MAX).await.unwrap();
    let started = *backend.started.lock().unwrap();
    (status, String::from_utf8_lossy(&bytes).into_owned(), started)
}

fn texts(body: &str) -> Vec<Value> {
    let body: Value = serde_json::from_str(body).unwrap();
    body["choices"].as_array().unwrap().iter().map(|choice| choice["text"].clone()).collect()
}

#[tokio::test]
async fn a_spoiled_answer_that_is_not_streamed_starts_again_also_after_a_stop_string() {
    for request in [json!({}), json!({ "stop": "x" })] {
        let (status, body, started) = ask(1, 0, request).await;
        assert_eq!((status, started), (200, 2), "{body}");
        assert_eq!(texts(&body), ["a"]);
    }
}

#[tokio::test]
async fn choices_that_have_finished_start_again_with_a_spoiled_one() {
    let (status, body, started) = ask(2, 1, json!({ "n": 2 })).await;
    assert_eq!((status, started), (200, 4), "{body}");
    assert_eq!(texts(&body), ["a", "a"]);
}

#[tokio::test]
async fn restarts_are_bounded() {
    let (status, body, started) = ask(usize::MAX, 0, json!({})).await;
    assert_eq!((status, started), (500, 1 + limits::RETRIES as usize), "{body}");
    assert!(body.contains("spoiled"), "{body}");
}

#[tokio::test]
async fn a_spoiled_stream_ends_with_an_error() {
    let (_, body, started) = ask(1, 0, json!({ "stream": true })).await;
    assert!(started == 1 && body.contains("spoiled"), "{body}");
}
