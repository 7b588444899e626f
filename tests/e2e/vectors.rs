//! Embedding and rerank models of the hub, through the whole path, against sentence-transformers.

use std::process::{Command, Stdio};
use std::time::Duration;

use pomona_tests::{Cluster, eventually, installed, root};
use serde_json::{Value, json};

const MIN_COSINE: f64 = 0.9999;
const SCORE_TOLERANCE: f64 = 1e-3;

#[test]
#[ignore = "needs the hub and PyTorch: `cargo xtask test models`"]
fn hub_encoders_match_sentence_transformers() {
    let mut script = Command::new(installed("POMONA_TEST_SENTENCE_TRANSFORMERS"));
    script.arg(root().join("tests/golden/make_vectors.py"));
    let output = script.stderr(Stdio::inherit()).output().unwrap();
    assert!(output.status.success(), "make_vectors.py");
    let oracle: Value = serde_json::from_slice(&output.stdout).unwrap();
    let documents = oracle["documents"].as_array().unwrap();
    let texts = [std::slice::from_ref(&oracle["query"]), &documents[..]].concat();
    for (model, expected) in oracle["vectors"].as_object().unwrap() {
        let expected: Vec<Vec<f64>> = serde_json::from_value(expected.clone()).unwrap();
        let cluster = serving(model);
        let alone: Vec<_> = texts.chunks(1).flat_map(|text| embed(&cluster, text)).collect();
        for (how, vectors) in [("alone", alone), ("together", embed(&cluster, &texts))] {
            assert_eq!(vectors.len(), expected.len());
            let cosines = vectors.iter().zip(&expected).map(|(a, b)| cosine(a, b));
            let least = cosines.min_by(f64::total_cmp).unwrap();
            println!("{model}, {how}: the least cosine is {least:.8}");
            assert!(least >= MIN_COSINE, "{model}, {how}");
            assert!((dot(&vectors[0], &vectors[0]) - dot(&expected[0], &expected[0])).abs() < 1e-4);
            assert_eq!(ranking(&similarities(&vectors)), ranking(&similarities(&expected)));
        }
    }
    for (model, expected) in oracle["scores"].as_object().unwrap() {
        let expected: Vec<f64> = serde_json::from_value(expected.clone()).unwrap();
        let cluster = serving(model);
        let rerank = |documents: &[Value]| scores(&cluster, &oracle["query"], documents);
        let alone: Vec<_> = documents.chunks(1).flat_map(rerank).collect();
        for (how, scores) in [("alone", alone), ("together", rerank(documents))] {
            assert_eq!(ranking(&scores), ranking(&expected), "{model}, {how}");
            let differences = scores.iter().zip(&expected).map(|(a, b)| (a - b).abs());
            let largest = differences.max_by(f64::total_cmp).unwrap();
            println!("{model}, {how}: scores differ by at most {largest:.1e}");
            assert!(largest < SCORE_TOLERANCE, "{model}, {how}");
        }
    }
}

/// A cluster that has this model of the hub loaded as `encoder`.
fn serving(model: &str) -> Cluster {
    let cluster = Cluster::in_f32();
    let (ok, _, errors) = cluster.pomona(&["model", "pull", "--name", "encoder", model]);
    assert!(ok, "{errors}");
    eventually("it is loaded", Duration::from_mins(2), || {
        let status = cluster.json(&["status"]);
        let mut loaded = status["loaded"].as_array().into_iter().flatten();
        loaded.any(|loaded| loaded == "encoder")
    });
    cluster
}

fn embed(cluster: &Cluster, texts: &[Value]) -> Vec<Vec<f64>> {
    let (status, answer) = cluster.post("/v1/embeddings", &json!({"model": "encoder", "input": texts}));
    assert_eq!(status, 200, "{answer}");
    let rows = answer["data"].as_array().unwrap().iter();
    rows.map(|row| serde_json::from_value(row["embedding"].clone()).unwrap()).collect()
}

/// The scores of these documents, in their order.
fn scores(cluster: &Cluster, query: &Value, documents: &[Value]) -> Vec<f64> {
    let body = json!({"model": "encoder", "query": query, "documents": documents});
    let (status, answer) = cluster.post("/v1/rerank", &body);
    assert_eq!(status, 200, "{answer}");
    let mut results = answer["results"].as_array().unwrap().clone();
    results.sort_by_key(|result| result["index"].as_u64());
    results.iter().map(|result| result["relevance_score"].as_f64().unwrap()).collect()
}

fn dot(a: &[f64], b: &[f64]) -> f64 {
    assert_eq!(a.len(), b.len());
    a.iter().zip(b).map(|(a, b)| a * b).sum()
}

fn cosine(a: &[f64], b: &[f64]) -> f64 {
    dot(a, b) / (dot(a, a) * dot(b, b)).sqrt()
}

/// Similarity of the first vector with each of the others.
fn similarities(vectors: &[Vec<f64>]) -> Vec<f64> {
    vectors[1..].iter().map(|document| cosine(&vectors[0], document)).collect()
}

fn ranking(scores: &[f64]) -> Vec<usize> {
    let mut order: Vec<usize> = (0..scores.len()).collect();
    order.sort_by(|a, b| scores[*b].total_cmp(&scores[*a]));
    order
}
