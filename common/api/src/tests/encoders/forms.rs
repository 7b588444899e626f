//! The defaults of each client's protocol: long, empty and very many inputs.

use std::assert_matches;
use std::sync::atomic::Ordering;

use axum::body::Body;
use axum::http::Request;
use base64::Engine;
use pomona_common::policy::key::KeyRecord;
use pomona_common::{BatchEndpoint, Failure, KeyId};
use pomona_keys::KeySecret;
use serde_json::json;
use tower_service::Service;

use super::{Encoders, lengths, texts};
use crate::{Backend, LineOutcome};

#[tokio::test]
async fn model_setting_cuts_long_inputs_unless_the_request_decides() {
    let backend = Encoders::new();
    let body = json!({ "model": "embedding", "input": ["a".repeat(513), "a".repeat(512)] });
    let mut forbidding = body.clone();
    forbidding["truncate"] = false.into();
    let (status, _, answer) = backend.post("/v1/embeddings", &forbidding).await;
    assert!(status == 400 && !answer.to_string().contains("model truncate"));
    assert!(backend.ingress_stats().length_refusals().0.is_empty());
    let (status, _, answer) = backend.post("/v1/embeddings", &body).await;
    assert!(status == 400 && answer.to_string().contains("`pomona model truncate embedding on`"), "{answer}");
    assert_eq!(backend.ingress_stats().length_refusals().0.len(), 1);

    backend.truncates.store(true, Ordering::Relaxed);
    let (_, headers, answer) = backend.post("/v1/embeddings", &body).await;
    assert_eq!(lengths(&answer), [512, 512]);
    assert_eq!(answer["pomona"]["truncated_inputs"], 1);
    assert_eq!(headers["x-pomona-truncated-inputs"], "1");
    assert_eq!(backend.post("/v1/embeddings", &forbidding).await.0, 400);
    let line =
        crate::run_line(&backend, None, BatchEndpoint::Embeddings, body.to_string().into_bytes()).await;
    assert_matches!(line, LineOutcome::Done(result) if result.status == 200);
    let body = json!({ "model": "rerank", "query": "a", "documents": ["a".repeat(512), "a"] });
    let (_, _, answer) = backend.post("/v1/rerank", &body).await;
    assert_eq!(answer["pomona"]["truncated_inputs"], 1, "{answer}");
}

#[tokio::test]
async fn ollama_cuts_to_num_ctx_and_takes_any_number_of_texts() {
    let backend = Encoders::new();
    let mut body =
        json!({ "model": "embedding", "input": ["a".repeat(20), "a"], "options": { "num_ctx": 8 } });
    let (_, _, answer) = backend.post("/api/embed", &body).await;
    assert!(answer["prompt_eval_count"] == 9 && answer["pomona"]["truncated_inputs"] == 1, "{answer}");
    body["truncate"] = false.into();
    let (status, _, answer) = backend.post("/api/embed", &body).await;
    assert!(status == 400 && answer.to_string().contains("num_ctx"), "{answer}");

    let body = json!({ "model": "embedding", "input": texts(2100, 5) });
    let (_, _, answer) = backend.post("/api/embed", &body).await;
    assert_eq!(answer["embeddings"].as_array().map(Vec::len), Some(2100));
    let body = json!({ "model": "rerank", "query": "a", "documents": texts(2100, 5) });
    let (_, _, answer) = backend.post("/v1/rerank", &body).await;
    assert_eq!(answer["results"].as_array().map(Vec::len), Some(2100));
}

#[tokio::test]
async fn ollama_has_three_numbers_beside_its_vectors() {
    let backend = Encoders::new();
    for input in [json!(["a", "aa"]), json!([])] {
        let body = json!({ "model": "embedding", "input": input });
        let (_, _, answer) = backend.post("/api/embed", &body).await;
        for number in ["total_duration", "load_duration", "prompt_eval_count"] {
            assert!(answer[number].is_u64(), "{number}: {answer}");
        }
    }
}

#[tokio::test]
async fn cohere_and_tei_cut_long_documents_by_default() {
    let backend = Encoders::new();
    let documents = json!(["", "a".repeat(600), "aaa"]);
    let mut body = json!({ "model": "rerank", "query": "aa", "documents": documents });
    let (status, headers, answer) = backend.post("/background/v2/rerank", &body).await;
    assert!(status == 200 && answer["results"][0]["index"] == 1, "{answer}");
    assert_eq!(headers["x-pomona-class"], "background");
    body["max_tokens_per_doc"] = 2.into();
    let (_, _, answer) = backend.post("/v2/rerank", &body).await;
    assert!(answer["usage"]["total_tokens"] == 10 && answer["pomona"]["truncated_inputs"] == 2, "{answer}");

    let mut body = json!({ "query": "aa", "texts": documents });
    for path in ["/rerank", "/v1/rerank"] {
        let (_, headers, answer) = backend.post(path, &body).await;
        assert_eq!(answer[1], json!({ "index": 2, "score": 0.5 }), "{answer}");
        assert_eq!(headers["x-pomona-truncated-inputs"], "1");
    }
    body["raw_scores"] = true.into();
    body["return_text"] = true.into();
    let (_, _, answer) = backend.post("/rerank", &body).await;
    assert_eq!(answer[1], json!({ "index": 2, "text": "aaa", "score": 0.0 }));
    body["truncate"] = false.into();
    assert_eq!(backend.post("/rerank", &body).await.0, 400);
}

#[tokio::test]
async fn tei_without_a_model_keeps_to_the_models_of_the_key() {
    let backend = Encoders::new();
    let secret = KeySecret::new(KeyId::from_bits(5), 7);
    let body = json!({ "query": "aa", "texts": ["a"] });
    for (model, expected) in [("embedding", 400), ("rerank", 200)] {
        let mut record = KeyRecord::new("search", secret.hash(), 0);
        record.terms.models = [model.parse().unwrap()].into();
        backend.access().learn(|ring| {
            ring.keys.insert(secret.id(), record);
        });
        let (status, _, answer) = backend.send("/rerank", &secret.to_string(), &body).await;
        assert_eq!(status, expected, "{answer}");
    }
}

#[tokio::test]
async fn large_response_is_streamed_in_order_and_a_late_failure_breaks_it() {
    let backend = Encoders::new();
    let input = texts(2049, 5);
    let body = json!({ "model": "wide", "input": input, "encoding_format": "base64", "dimensions": 1 });
    let (status, _, answer) = backend.post("/v1/embeddings", &body).await;
    assert!(status == 200 && answer["data"][2049].is_null());
    for (index, text) in input.iter().enumerate() {
        let item = &answer["data"][index];
        let expected = base64::engine::general_purpose::STANDARD.encode((text.len() as f32).to_le_bytes());
        assert!(item["index"] == index && item["embedding"] == expected, "{item}");
    }
    assert_eq!(answer["usage"]["total_tokens"], input.iter().map(String::len).sum::<usize>());

    let state = tempfile::tempdir().unwrap();
    let mut router = crate::router(backend.clone(), state.path(), axum::Router::new());
    let request = Request::post("/v1/embeddings").body(Body::from(body.to_string()));
    let response = router.call(request.unwrap()).await.unwrap();
    assert_eq!(response.status(), 200);
    backend.faults.lock().unwrap().push_back(Ok(Failure::EngineLost));
    assert!(axum::body::to_bytes(response.into_body(), usize::MAX).await.is_err());
}
