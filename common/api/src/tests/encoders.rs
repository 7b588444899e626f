//! Embeddings and reranking, through the router, against a backend whose vectors reveal their inputs.

mod forms;
mod prompts;

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::body::Body;
use axum::http::HeaderMap;
use base64::Engine;
use pomona_common::policy::key::KeyRecord;
use pomona_common::protocol::control::TextBundle;
use pomona_common::protocol::request_outcome::RequestOutcome;
use pomona_common::{
    Accounting, Class, EncoderSpec, Failure, FinishReason, GenerationEvent, KeyId, ModelDigests, ModelRecord,
    ModelTask, NodeId, Request, Vectors, limits,
};
use pomona_keys::KeySecret;
use serde_json::{Value, json};
use tower_service::Service;

use super::fake::{Base, Events, Fake, bundle};
use super::{TOKENIZER, finished};
use crate::Backend;

const MAX_TOKENS: u32 = 512;
/// Width of the model `wide`.
const WIDE: u32 = 2048;
const ADOPTED_ANSWER: &str = r#"{"data":[{"index":0,"embedding":[3,4],"relevance_score":0.5}],"more":1}"#;

/// Its models are `embedding`, `wide`, `prompted`, `rerank`, `chat` and `adopted`. Each `a` is a token, and there are no special ones.
struct Encoders {
    base: Base,
    requests: Mutex<Vec<Request>>,
    /// Outcomes of the next requests: `Err` is a refusal, and `Ok` a failure after the grant.
    faults: Mutex<VecDeque<Result<Failure, Failure>>>,
    in_flight: Arc<AtomicUsize>,
    most_in_flight: AtomicUsize,
    truncates: AtomicBool,
}

/// A vector is `[3, 4, tokens, 0]`, and a logit is the number of tokens beyond 5.
fn events(request: &Request) -> Vec<GenerationEvent> {
    let Some(encoding) = request.task.encoding() else {
        return vec![GenerationEvent::Text(ADOPTED_ANSWER.into()), finished()];
    };
    let lengths = encoding.inputs.iter().map(|input| input.tokens as f32);
    let (width, values) = match request.digests.task() {
        ModelTask::Rerank => (1, lengths.map(|length| length - 5.0).collect()),
        _ if request.model.as_str() == "wide" => {
            (WIDE, lengths.flat_map(|length| vec![length; WIDE as usize]).collect())
        }
        _ => (4, lengths.flat_map(|length| [3.0, 4.0, length, 0.0]).collect()),
    };
    let accounting =
        Accounting { node: Some(NodeId::from_bits((request.choice % 2).into())), ..Accounting::default() };
    let reason = FinishReason::Stop;
    vec![
        GenerationEvent::Vectors(Vectors { width, values }),
        GenerationEvent::Finished { reason, accounting },
    ]
}

impl Fake for Encoders {
    const LISTED: &'static [&'static str] = &["embedding", "rerank"];

    fn base(&self) -> &Base {
        &self.base
    }

    fn weights_digest(model: &str) -> String {
        match model {
            "embedding" | "wide" | "prompted" => ModelDigests::of_weights(ModelTask::Embedding, "00"),
            "rerank" => ModelDigests::of_weights(ModelTask::Rerank, "00"),
            "adopted" => "adopted:00".to_owned(),
            _ => String::new(),
        }
    }

    fn cuts_long_inputs(&self) -> bool {
        self.truncates.load(Ordering::Relaxed)
    }

    fn text_bundle(&self, model: &ModelRecord) -> TextBundle {
        let spec = EncoderSpec {
            task: model.task(),
            width: match model.name.as_str() {
                "rerank" => 1,
                "wide" => WIDE,
                _ => 4,
            },
            max_tokens: MAX_TOKENS,
            is_normalized: model.name.as_str() != "wide",
            has_sigmoid: true,
            ..EncoderSpec::default()
        };
        let mut template = spec.as_template();
        if model.name.as_str() == "prompted" {
            template += &prompts::in_template();
        }
        bundle(TOKENIZER, &template, 1)
    }

    fn start(&self, request: Request, may_spill: bool) -> Result<Events, Failure> {
        if let Some(encoding) = request.task.encoding() {
            assert!(!may_spill, "no cloud may answer");
            encoding.check(request.prompt.len())?;
        }
        let fault = self.faults.lock().unwrap().pop_front().transpose()?;
        let script = fault.map_or_else(|| events(&request), |fault| vec![GenerationEvent::Failed(fault)]);
        // Later parts overtake earlier ones.
        let delay = Duration::from_millis((3 - request.choice % 3).into());
        self.requests.lock().unwrap().push(request);
        let in_flight = self.in_flight.clone();
        let now = in_flight.fetch_add(1, Ordering::Relaxed) + 1;
        self.most_in_flight.fetch_max(now, Ordering::Relaxed);
        Ok(self.base.spawn(2, |sender| async move {
            tokio::time::sleep(delay).await;
            in_flight.fetch_sub(1, Ordering::Relaxed);
            for event in script {
                let _ = sender.send(event).await;
            }
        }))
    }
}

impl Encoders {
    fn new() -> Arc<Self> {
        Arc::new(Self {
            base: Base::new(),
            requests: Mutex::default(),
            faults: Mutex::default(),
            in_flight: Arc::default(),
            most_in_flight: AtomicUsize::new(0),
            truncates: AtomicBool::new(false),
        })
    }

    async fn send(self: &Arc<Self>, path: &str, key: &str, body: &Value) -> (u16, HeaderMap, Value) {
        let state = tempfile::tempdir().unwrap();
        let mut router = crate::router(self.clone(), state.path(), axum::Router::new());
        let request = axum::http::Request::post(path).header("x-api-key", key);
        let response = router.call(request.body(Body::from(body.to_string())).unwrap());
        let (head, body) = response.await.unwrap().into_parts();
        let bytes = axum::body::to_bytes(body, usize::MAX).await.unwrap();
        (head.status.as_u16(), head.headers, serde_json::from_slice(&bytes).unwrap())
    }

    async fn post(self: &Arc<Self>, path: &str, body: &Value) -> (u16, HeaderMap, Value) {
        self.send(path, "", body).await
    }
}

/// Texts of different lengths, in no order. Their sizes keep these tests out of the lanes of tests with a paused clock.
fn texts(count: usize, longest: usize) -> Vec<String> {
    (0..count).map(|index| "a".repeat(1 + index * 97 % longest)).collect()
}

fn lengths(answer: &Value) -> Vec<usize> {
    let data = answer["data"].as_array().unwrap().iter().enumerate();
    let length = |(index, item): (usize, &Value)| {
        assert_eq!(item["index"], index);
        item["embedding"][2].as_f64().unwrap() as usize
    };
    data.map(length).collect()
}

#[tokio::test]
async fn embeddings_are_counted_once_by_outcome() {
    let broken = Failure::internal("a broken step");
    for (model, input, fault, expected) in [
        ("embedding", json!(texts(40, 300)), None, RequestOutcome::Finished),
        ("adopted", json!("aaa"), None, RequestOutcome::Finished),
        ("chat", json!("aaa"), None, RequestOutcome::Rejected),
        ("embedding", json!("aaa"), Some(Err(broken.clone())), RequestOutcome::Failed),
        ("embedding", json!("aaa"), Some(Ok(broken)), RequestOutcome::Failed),
    ] {
        let backend = Encoders::new();
        backend.faults.lock().unwrap().extend(fault.iter().cycle().take(50).cloned());

        backend.post("/v1/embeddings", &json!({ "model": model, "input": input })).await;

        let counts = backend.ingress_stats().outcomes().into_iter();
        let counts: Vec<_> = counts.map(|((_, outcome), count)| (outcome, count)).collect();
        assert_eq!(counts, [(expected, 1)], "{model}");
    }
}

#[tokio::test]
async fn a_batch_line_is_embedded_and_returns_its_record() {
    let body = json!({ "model": "embedding", "input": "aaa" }).to_string().into_bytes();
    let endpoint = pomona_common::BatchEndpoint::Embeddings;
    let outcome = crate::run_line(&Encoders::new(), None, endpoint, body).await;
    let crate::LineOutcome::Done(result) = outcome else {
        panic!("{outcome:?}");
    };
    assert_eq!(lengths(&serde_json::from_slice(&result.body).unwrap()), [3]);
    assert!(result.record.unwrap().contains(r#""class":"batch""#));
}

#[tokio::test]
async fn a_batch_line_avoids_the_macs_that_its_job_has_excluded() {
    let body = json!({ "model": "embedding", "input": "aaa" }).to_string().into_bytes();
    let (backend, excluded) = (Encoders::new(), vec![pomona_common::NodeId::from_bits(9)]);
    let options = crate::LineOptions { excluded: excluded.clone(), ..Default::default() };

    crate::run_line_with(&backend, None, pomona_common::BatchEndpoint::Embeddings, body, options).await;

    assert_eq!(backend.requests.lock().unwrap()[0].hints.excluded, excluded);
}

#[tokio::test]
async fn only_a_list_whose_class_is_guessed_and_whose_key_allows_it_gets_the_share_of_background_work() {
    let body = json!({ "model": "embedding", "input": texts(9, 20) });
    let has_share = |backend: &Encoders| backend.requests.lock().unwrap()[0].hints.has_background_share;

    for (path, classes, expected) in [
        ("/v1/embeddings", &[][..], true),
        ("/v1/embeddings", &[Class::Interactive, Class::Batch], false),
        ("/batch/v1/embeddings", &[], false),
    ] {
        let (backend, secret) = (Encoders::new(), KeySecret::new(KeyId::from_bits(5), 7));
        let mut record = KeyRecord::new("indexer", secret.hash(), 0);
        record.terms.classes = classes.iter().copied().collect();
        backend.access().learn(|ring| {
            ring.keys.insert(secret.id(), record);
        });

        assert_eq!(backend.send(path, &secret.to_string(), &body).await.0, 200);
        assert_eq!(has_share(&backend), expected, "{path}, {classes:?}");
    }

    let backend = Encoders::new();
    crate::run_line(&backend, None, pomona_common::BatchEndpoint::Embeddings, body.to_string().into_bytes())
        .await;
    assert!(!has_share(&backend), "a job's line");
}

#[tokio::test]
async fn embeddings_take_texts_and_tokens_and_come_in_each_format() {
    let backend = Encoders::new();
    for (input, expected) in [
        (json!("aaa"), vec![3]),
        (json!(["a", "aaa"]), vec![1, 3]),
        (json!([0, 0]), vec![2]),
        (json!([[0], [0, 0]]), vec![1, 2]),
        (json!(["a".repeat(600), vec![0; 600]]), vec![512, 512]),
    ] {
        let body = json!({ "model": "embedding", "input": input, "truncate": true });
        let (status, headers, answer) = backend.post("/v1/embeddings", &body).await;
        assert_eq!(status, 200, "{answer}");
        assert_eq!(headers["x-pomona-class"], "interactive");
        assert_eq!(headers["x-pomona-class-reason"], "client");
        assert_eq!(answer["usage"]["prompt_tokens"], expected.iter().sum::<usize>());
        assert_eq!(lengths(&answer), expected);
    }
    let mut body = json!({ "model": "embedding", "input": "a", "dimensions": 2 });
    let (_, _, answer) = backend.post("/v1/embeddings", &body).await;
    assert_eq!(answer["data"][0]["embedding"], json!([0.6, 0.8]));
    body["encoding_format"] = "base64".into();
    let (_, _, answer) = backend.post("/v1/embeddings", &body).await;
    let bytes = [0.6_f32.to_le_bytes(), 0.8_f32.to_le_bytes()].concat();
    let expected = base64::engine::general_purpose::STANDARD.encode(bytes);
    assert_eq!(answer["data"][0]["embedding"], expected);
}

#[tokio::test]
async fn long_list_is_batch_work_in_bounded_parts_and_counts_as_one_request() {
    let (backend, input) = (Encoders::new(), texts(2048, 20));
    let tokens: usize = input.iter().map(String::len).sum();
    let secret = KeySecret::new(KeyId::from_bits(5), 7);
    let mut record = KeyRecord::new("indexer", secret.hash(), 0);
    record.terms.limits.tokens_per_day = Some(tokens as u64 + 100);
    backend.access().learn(|ring| {
        ring.keys.insert(secret.id(), record);
    });
    let (key, body) = (secret.to_string(), json!({ "model": "embedding", "input": input }));
    let (status, headers, answer) = backend.send("/v1/embeddings", &key, &body).await;
    assert_eq!(status, 200, "{answer}");
    assert_eq!(headers["x-pomona-class"], "batch");
    assert_eq!(lengths(&answer), input.iter().map(String::len).collect::<Vec<_>>());
    assert!(backend.requests.lock().unwrap().len() > limits::BATCH_PARTS_IN_FLIGHT);
    let in_flight = backend.most_in_flight.load(Ordering::Relaxed);
    assert!((2..=limits::BATCH_PARTS_IN_FLIGHT).contains(&in_flight), "{in_flight}");
    assert_eq!(backend.ingress_stats().requests().into_values().collect::<Vec<_>>(), [1]);

    let records = || backend.usage().recent(|_| true)["requests"].clone();
    for _ in 0..9000 {
        if records()[0].is_object() {
            break;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let records = records();
    assert!(records[0]["outcome"] == "finished" && records[1].is_null(), "{records}");
    let of_nodes = records[0]["answers"].as_array().unwrap();
    let counted: u64 = of_nodes.iter().filter_map(|node| node["prompt_tokens"].as_u64()).sum();
    assert_eq!((of_nodes.len(), counted), (2, tokens as u64));

    let (status, _, answer) = backend.send("/v1/embeddings", &key, &body).await;
    assert_eq!(status, 429, "{answer}");
}

#[tokio::test(start_paused = true)]
async fn full_queues_delay_a_list_within_a_bound_and_refuse_a_single_query() {
    let full = Failure::Overloaded { detail: "the queue is full".to_owned(), retry_after_s: 3 };
    let brief = [Err(full.clone()), Ok(full.clone()), Err(full.clone())];
    for (input, faults, expected) in [
        (texts(100, 400), brief.to_vec(), 200),
        (texts(100, 400), vec![Err(full.clone()); 1000], 429),
        (texts(100, 400), vec![Ok(Failure::EngineLost)], 503),
        (texts(1, 1), vec![Err(full)], 429),
    ] {
        let backend = Encoders::new();
        *backend.faults.lock().unwrap() = faults.into();
        let body = json!({ "model": "embedding", "input": input });
        let (status, headers, answer) = backend.post("/interactive/v1/embeddings", &body).await;
        assert_eq!(status, expected, "{answer}");
        assert_eq!(headers["x-pomona-class"], "interactive");
        if status == 200 {
            assert_eq!(lengths(&answer), input.iter().map(String::len).collect::<Vec<_>>());
        }
    }
}

#[tokio::test]
async fn rerank_returns_the_best_documents_under_both_names() {
    let backend = Encoders::new();
    let documents = json!(["a", { "text": "aaaaaa" }, "aaa"]);
    let mut body = json!({ "model": "rerank", "query": "aa", "documents": documents });
    let (_, _, answer) = backend.post("/v1/rerank", &body).await;
    assert_eq!(answer["results"][1], json!({ "index": 2, "relevance_score": 0.5 }), "{answer}");
    assert_eq!(answer["results"][2]["index"], 0);
    assert_eq!(answer["results"], answer["data"]);
    assert_eq!(answer["usage"]["total_tokens"], 16);

    body["top_n"] = 1.into();
    body["return_documents"] = true.into();
    let (_, headers, answer) = backend.post("/background/v1/rerank", &body).await;
    assert_eq!(headers["x-pomona-class"], "background");
    assert_eq!(answer["results"][0]["document"]["text"], "aaaaaa");
    assert!(answer["results"][1].is_null());

    for (count, class) in [(256, "interactive"), (257, "batch")] {
        body["documents"] = texts(count, 200).into();
        let (status, headers, _) = backend.post("/v1/rerank", &body).await;
        assert!(status == 200 && headers["x-pomona-class"] == class, "{headers:?}");
    }
}

#[tokio::test]
async fn bad_inputs_and_mismatched_models_are_refused_with_their_cause() {
    let (backend, long) = (Encoders::new(), "a".repeat(513));
    let too_long = "`input[1]` has 513 tokens, and this model's maximum context length is 512 tokens";
    for (route, fields, expected) in [
        ("embeddings", json!({ "input": ["a", long] }), too_long),
        ("embeddings", json!({ "input": ["a", ""] }), "`input[1]` is empty"),
        ("embeddings", json!({ "input": [[0], []] }), "`input[1]` is empty"),
        ("embeddings", json!({ "input": [[9]] }), "below 1, not 9"),
        // In OpenAI's tokenizer this is "!".
        ("embeddings", json!({ "input": [0] }), "check_embedding_ctx_length=False"),
        ("embeddings", json!({ "input": ["a", null] }), "`input[1]` must be"),
        ("embeddings", json!({ "dimensions": 5 }), "the model's 4, not 5"),
        ("embeddings", json!({ "encoding_format": "int8" }), "`base64`"),
        ("embeddings", json!({ "input_type": "query" }), "`input_type`"),
        ("embeddings", json!({ "model": "chat" }), "it is a chat model"),
        ("embeddings", json!({ "model": "rerank" }), "for /v1/rerank"),
        ("rerank", json!({}), "does not support reranking"),
        ("rerank", json!({ "query": "" }), "`query` must be"),
        ("rerank", json!({ "documents": [] }), "`documents` must be"),
        ("rerank", json!({ "documents": ["a", {}] }), "`documents[1]` must be"),
        ("rerank", json!({ "model": "rerank", "query": long }), "514 tokens with the query"),
        ("chat/completions", json!({}), "for /v1/embeddings"),
        ("completions", json!({ "prompt": "a" }), "for /v1/embeddings"),
        ("responses", json!({}), "for /v1/embeddings"),
        ("messages", json!({ "max_tokens": 1 }), "for /v1/embeddings"),
    ] {
        let mut body = match route {
            "embeddings" | "responses" => json!({ "input": "a" }),
            "rerank" => json!({ "query": "a", "documents": ["a"] }),
            "completions" => json!({}),
            _ => json!({ "messages": [{ "role": "user", "content": "a" }] }),
        };
        body["model"] = "embedding".into();
        for (name, value) in fields.as_object().unwrap() {
            body[name] = value.clone();
        }
        let (status, _, answer) = backend.post(&format!("/v1/{route}"), &body).await;
        let message = answer["error"]["message"].as_str().unwrap_or_default();
        assert!(status == 400 && message.contains(expected), "{expected}: {answer}");
        assert_eq!(answer["type"] == "error", route == "messages");
    }
    assert!(backend.requests.lock().unwrap().is_empty());
}

#[tokio::test]
async fn chat_model_names_the_new_pull_and_only_qwen3_takes_an_instruction() {
    let backend = Encoders::new();
    for (route, model, instruction, expected) in [
        ("/v1/embeddings", "chat", "", "run `pomona pull`"),
        ("/v1/rerank", "chat", "", "run `pomona pull`"),
        ("/v1/rerank", "rerank", "Find code", "only by Qwen3's reranker"),
        ("/v1/rerank", "adopted", "Find code", "only by Qwen3's reranker"),
    ] {
        let body = json!({
            "model": model, "input": "a", "query": "a", "documents": ["a"], "instruction": instruction,
        });
        let (status, _, answer) = backend.post(route, &body).await;
        assert!(status == 400 && answer.to_string().contains(expected), "{answer}");
    }
}

#[tokio::test]
async fn adopted_servers_get_whole_lists_and_judge_their_own_fields() {
    let backend = Encoders::new();
    let sent = || -> Value {
        let request = backend.requests.lock().unwrap().pop().unwrap();
        serde_json::from_str(request.task.text().unwrap().body.as_deref().unwrap()).unwrap()
    };
    let input = vec![""; 20];
    let forwarded = json!({ "input": input, "encoding_format": "int8", "input_type": "query" });
    let mut body = forwarded.clone();
    body["model"] = "adopted".into();
    body["truncate"] = "END".into();
    let (status, headers, answer) = backend.post("/v1/embeddings", &body).await;
    assert!(status == 200 && answer["more"] == 1 && answer["model"] == "adopted", "{answer}");
    assert_eq!(headers["x-pomona-class"], "interactive");
    assert_eq!(sent(), forwarded);

    let body = json!({ "model": "adopted", "query": "q", "documents": [{ "text": "d" }] });
    let (_, _, answer) = backend.post("/v1/rerank", &body).await;
    assert_eq!(answer["results"], json!([{ "index": 0, "relevance_score": 0.5 }]));
    assert_eq!(sent(), json!({ "query": "q", "documents": ["d"] }));
}
