//! Requests with more answers than run at once.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::http::HeaderMap;
use pomona_common::protocol::control::TextBundle;
use pomona_common::{
    Accounting, Chunk, Failure, FinishReason, GenerationEvent, ModelRecord, Request, limits,
};
use serde_json::{Value, json};

use super::fake::{Base, Events, Fake, bundle};
use super::{TEMPLATE, TOKENIZER};
use crate::access::Caller;
use crate::protocols::handlers::complete;
use crate::request::completion::{Endpoint, Protocol};

#[derive(Default)]
struct Counts {
    started: usize,
    running: usize,
    most_running: usize,
}

/// Repeats each prompt, after a second for each of its tokens.
struct Repeating {
    counts: Arc<Mutex<Counts>>,
    /// Number of answers after which it is overloaded.
    capacity: usize,
    base: Base,
}

impl Fake for Repeating {
    fn base(&self) -> &Base {
        &self.base
    }

    fn text_bundle(&self, _: &ModelRecord) -> TextBundle {
        bundle(TOKENIZER, TEMPLATE, 1)
    }

    fn start(&self, request: Request, _: bool) -> Result<Events, Failure> {
        let mut counts = self.counts.lock().unwrap();
        if counts.started == self.capacity {
            return Err(Failure::Overloaded { detail: "full".into(), retry_after_s: 1 });
        }
        counts.started += 1;
        counts.running += 1;
        counts.most_running = counts.most_running.max(counts.running);

        let (counts, tokens) = (self.counts.clone(), request.prompt.len() as u32);
        let chunk = Chunk { position: 0, tokens: request.prompt.to_vec(), logprobs: Vec::new() };
        let accounting =
            Accounting { prompt_tokens: tokens, completion_tokens: tokens, ..Accounting::default() };
        Ok(self.base.spawn(2, move |sender| async move {
            tokio::time::sleep(Duration::from_secs(tokens.into())).await;
            counts.lock().unwrap().running -= 1;
            let _ = sender.send(GenerationEvent::Chunk(chunk)).await;
            let _ = sender.send(GenerationEvent::Finished { reason: FinishReason::Stop, accounting }).await;
        }))
    }
}

async fn ask(capacity: usize, mut body: Value) -> (u16, String, Counts) {
    let backend = Arc::new(Repeating { counts: Arc::default(), capacity, base: Base::new() });
    body["model"] = "m".into();

    let (caller, headers) = (Caller::default(), HeaderMap::new());
    let endpoint = Endpoint { protocol: Protocol::Text, class: None };
    let response = Box::pin(complete(&backend, endpoint, &caller, &headers, body.to_string().into())).await;

    let status = response.status().as_u16();
    let bytes = axum::body::to_bytes(response.into_body(), usize::MAX).await.unwrap();
    let counts = std::mem::take(&mut *backend.counts.lock().unwrap());
    (status, String::from_utf8_lossy(&bytes).into_owned(), counts)
}

/// Prompts whose answers end out of order.
fn prompts(count: usize) -> Vec<String> {
    (0..count).map(|nth| "a".repeat(1 + nth * 5 % 7)).collect()
}

#[tokio::test(start_paused = true)]
async fn up_to_128_answers_are_served_in_order_and_four_at_a_time() {
    for (count, n) in [(20, 1), (1, 128), (64, 2)] {
        let prompts = prompts(count);
        let (status, body, counts) = ask(usize::MAX, json!({ "prompt": prompts, "n": n })).await;
        assert_eq!((status, counts.most_running), (200, limits::CHOICES_IN_FLIGHT), "{body}");

        let body: Value = serde_json::from_str(&body).unwrap();
        let texts = body["choices"]
            .as_array()
            .unwrap()
            .iter()
            .map(|choice| choice["text"].as_str().unwrap().replace(' ', ""));
        assert!(texts.eq(prompts.iter().flat_map(|prompt| vec![prompt.as_str(); n])), "{body}");
        assert_eq!(body["usage"]["prompt_tokens"], prompts.concat().len());
        assert_eq!(body["usage"]["completion_tokens"], n * prompts.concat().len());
    }
}

#[tokio::test(start_paused = true)]
async fn a_stream_ends_each_of_many_answers() {
    let (status, body, _) = ask(usize::MAX, json!({ "prompt": prompts(20), "stream": true })).await;
    assert_eq!((status, body.matches(r#""finish_reason":"stop""#).count()), (200, 20), "{body}");
    assert!(body.ends_with("data: [DONE]\n\n"));
}

#[tokio::test(start_paused = true)]
async fn more_than_128_answers_are_refused_before_any_starts() {
    for body in [json!({ "prompt": prompts(129) }), json!({ "prompt": prompts(2), "n": 65 })] {
        let (status, _, counts) = ask(usize::MAX, body).await;
        assert_eq!((status, counts.started), (400, 0));
    }
}

#[tokio::test(start_paused = true)]
async fn a_later_answer_that_is_refused_ends_the_request_with_its_status() {
    let (status, body, _) = ask(6, json!({ "prompt": prompts(20) })).await;
    assert_eq!(status, 429, "{body}");
}
