//! Requests with more answers than run at once.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::http::HeaderMap;
use pomona_common::protocol::control::TextBundle;
use pomona_common::{
    Accounting, AnswerSource, Chunk, Failure, FinishReason, GenerationEvent, ModelRecord, NodeId, Request,
    TextRequest, limits,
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
    refused: usize,
    later_answers: usize,
    may_spill: usize,
    running: usize,
    most_running: usize,
}

/// A time of overload.
#[derive(Clone, Copy)]
struct Overload {
    /// Number of answers before it.
    after: usize,
    refusals: usize,
    /// Whether an answer is queued for 30 s before its refusal.
    is_queued: bool,
}

const NO_OVERLOAD: Overload = Overload { after: 0, refusals: 0, is_queued: false };

/// Repeats each prompt, after a second for each of its tokens.
struct Repeating {
    counts: Arc<Mutex<Counts>>,
    overload: Overload,
    is_cloud: bool,
    base: Base,
}

impl Fake for Repeating {
    fn base(&self) -> &Base {
        &self.base
    }

    fn source(&self, text: Option<&TextRequest>) -> AnswerSource {
        match text.filter(|_| self.is_cloud) {
            Some(_) => AnswerSource::Cloud("far".parse().unwrap()),
            None => AnswerSource::Node(NodeId::from_bits(1)),
        }
    }

    fn text_bundle(&self, _: &ModelRecord) -> TextBundle {
        bundle(TOKENIZER, TEMPLATE, 1)
    }

    fn start(&self, request: Request, may_spill: bool) -> Result<Events, Failure> {
        let mut counts = self.counts.lock().unwrap();
        if counts.started == self.overload.after && counts.refused < self.overload.refusals {
            counts.refused += 1;
            let refusal = Failure::Overloaded { detail: "full".into(), retry_after_s: 1 };
            if !self.overload.is_queued {
                return Err(refusal);
            }
            return Ok(self.base.spawn(1, move |sender| async move {
                tokio::time::sleep(limits::QUEUE.wait).await;
                let _ = sender.send(GenerationEvent::Failed(refusal)).await;
            }));
        }
        counts.started += 1;
        counts.later_answers += usize::from(!request.hints.place.is_first());
        counts.may_spill += usize::from(may_spill);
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

async fn ask(overload: Overload, body: Value) -> (u16, String, Counts) {
    ask_at(Repeating { counts: Arc::default(), overload, is_cloud: false, base: Base::new() }, body).await
}

async fn ask_at(backend: Repeating, mut body: Value) -> (u16, String, Counts) {
    let backend = Arc::new(backend);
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
async fn up_to_128_answers_are_served_in_order_and_32_at_a_time() {
    for (count, n) in [(40, 1), (1, 128), (64, 2)] {
        let prompts = prompts(count);
        let (status, body, counts) = ask(NO_OVERLOAD, json!({ "prompt": prompts, "n": n })).await;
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
async fn answers_beyond_the_first_four_do_not_spill() {
    let (status, body, counts) = ask(NO_OVERLOAD, json!({ "prompt": prompts(32) })).await;
    assert_eq!((status, counts.started, counts.may_spill), (200, 32, limits::GUARANTEED_CHOICES), "{body}");
}

#[tokio::test(start_paused = true)]
async fn a_cloud_gets_four_answers_at_a_time() {
    let cloud =
        Repeating { counts: Arc::default(), overload: NO_OVERLOAD, is_cloud: true, base: Base::new() };
    let (status, body, counts) = ask_at(cloud, json!({ "prompt": prompts(32) })).await;
    assert_eq!(
        (status, counts.most_running, counts.may_spill),
        (200, limits::GUARANTEED_CHOICES, 32),
        "{body}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_stream_ends_each_of_many_answers() {
    let (status, body, _) = ask(NO_OVERLOAD, json!({ "prompt": prompts(20), "stream": true })).await;
    assert_eq!((status, body.matches(r#""finish_reason":"stop""#).count()), (200, 20), "{body}");
    assert!(body.ends_with("data: [DONE]\n\n"));
}

#[tokio::test(start_paused = true)]
async fn more_than_128_answers_are_refused_before_any_starts() {
    for body in [json!({ "prompt": prompts(129) }), json!({ "prompt": prompts(2), "n": 65 })] {
        let (status, _, counts) = ask(NO_OVERLOAD, body).await;
        assert_eq!((status, counts.started), (400, 0));
    }
}

#[tokio::test(start_paused = true)]
async fn a_later_answer_that_is_refused_starts_again() {
    for is_queued in [false, true] {
        let overload = Overload { after: 6, refusals: 9, is_queued };
        let (status, body, counts) = ask(overload, json!({ "prompt": prompts(20) })).await;

        assert_eq!((status, counts.started, counts.later_answers), (200, 20, 16), "{body}");
        let body: Value = serde_json::from_str(&body).unwrap();
        assert_eq!(body["usage"]["prompt_tokens"], prompts(20).concat().len());
    }
}

#[tokio::test(start_paused = true)]
async fn refusals_do_not_renew_the_deadline_for_progress() {
    for is_queued in [false, true] {
        let began = tokio::time::Instant::now();
        let overload = Overload { after: 6, refusals: usize::MAX, is_queued };
        let (status, body, _) = ask(overload, json!({ "prompt": prompts(20) })).await;

        assert_eq!(status, 429, "{body}");
        assert!((100..130).contains(&began.elapsed().as_secs()), "{:?}", began.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn the_first_answers_of_a_request_are_refused_without_a_further_wait() {
    for (after, is_queued, seconds) in [(0, false, 0), (2, false, 0), (0, true, 30)] {
        let began = tokio::time::Instant::now();
        let overload = Overload { after, refusals: usize::MAX, is_queued };
        let (status, body, _) = ask(overload, json!({ "prompt": prompts(8) })).await;

        assert_eq!((status, began.elapsed().as_secs()), (429, seconds), "{body}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_answers_of_a_stream_open_in_the_order_of_their_indexes() {
    let (_, body, _) = ask(NO_OVERLOAD, json!({ "prompt": prompts(20), "stream": true })).await;

    let chunks =
        body.lines().filter_map(|line| serde_json::from_str::<Value>(line.strip_prefix("data: ")?).ok());
    let mut opened = 0;
    for index in chunks.filter_map(|chunk| chunk["choices"][0]["index"].as_u64()) {
        assert!(index <= opened, "{index} opens before {opened}");
        opened = opened.max(index + 1);
    }
    assert_eq!(opened, 20);
}
