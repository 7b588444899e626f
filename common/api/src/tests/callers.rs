//! Every kind of caller against every route of the table, on every kind of endpoint.

mod proxies;

use std::path::Path;
use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::http::Request;
use pomona_common::KeyId;
use pomona_common::policy::key::{KeyRecord, KeyTerms};
use pomona_keys::KeySecret;
use serde_json::json;
use tower_service::Service;

use super::reciter::Reciter;
use crate::http::routes::is_batch_api;
use crate::{Backend, ROUTES, RouteRow, Tenancy};

/// What a rented machine still serves where keys are required. A new route is closed unless it is added here.
const OWN_STATE: [&str; 3] = ["/metrics", "/v1/ready", "/v1/batch/stats"];

fn key(number: u128) -> KeySecret {
    KeySecret::new(KeyId::from_bits(number), 7)
}

/// An endpoint that knows key 1, unless it is rented. The key may use only these models, or all.
fn endpoint(is_required: bool, tenancy: Tenancy, models: &[&str]) -> Arc<Reciter> {
    let backend = Reciter::new("Twelve.");
    backend.access().set_required(is_required);
    backend.access().set_tenancy(tenancy);
    let terms = KeyTerms {
        models: models.iter().map(|model| model.parse().unwrap()).collect(),
        ..KeyTerms::default()
    };
    let record = KeyRecord { terms, ..KeyRecord::new("ci", key(1).hash(), 0) };
    if tenancy == Tenancy::Team {
        backend.access().learn(|ring| {
            ring.keys.insert(key(1).id(), record);
        });
    }
    backend
}

fn keyed_routes() -> impl Iterator<Item = &'static RouteRow> {
    ROUTES.iter().filter(|row| row.open_to == "loopback")
}

/// A valid body for the model `m`, for each route that runs a model.
fn body(path: &str) -> String {
    let mut body = match path.rsplit('/').next().unwrap() {
        "completions" if !path.ends_with("/chat/completions") => json!({ "prompt": "Hi" }),
        "embeddings" | "generate" if path.starts_with("/api/") => json!({ "prompt": "Hi" }),
        "embeddings" | "embed" | "responses" => json!({ "input": "Hi" }),
        // The form of Text Embeddings Inference.
        "rerank" if !path.contains("/v") => json!({ "query": "Hi", "texts": ["Ho"] }),
        "rerank" => json!({ "query": "Hi", "documents": ["Ho"] }),
        "infill" => json!({ "input_prefix": "Hi", "input_suffix": "Ho" }),
        _ => json!({ "messages": [{ "role": "user", "content": "Hi" }], "max_tokens": 4 }),
    };
    body["model"] = "m".into();
    body.to_string()
}

async fn call(backend: &Arc<Reciter>, row: &RouteRow, shown: Option<&str>) -> (u16, String) {
    call_with(backend, row, shown, &[]).await
}

/// The status, and the text of a refusal.
async fn call_with<B: Backend>(
    backend: &Arc<B>,
    row: &RouteRow,
    shown: Option<&str>,
    headers: &[(&str, &[u8])],
) -> (u16, String) {
    let path = row.path.replace("{class}", "batch").replace("{*id}", "m").replace("{id}", "a");
    let mut request = Request::builder().method(row.method).uri(&path);
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    if let Some(shown) = shown {
        request = request.header("authorization", format!("Bearer {shown}"));
    }
    let request = request.body(Body::from(body(&path))).unwrap();
    let mut router = crate::router(backend.clone(), Path::new("unused"), Router::new());
    let response = router.call(request).await.unwrap();
    let status = response.status().as_u16();
    // Some streams never end.
    if status < 400 {
        return (status, String::new());
    }
    let bytes = axum::body::to_bytes(response.into_body(), usize::MAX).await.unwrap();
    (status, String::from_utf8_lossy(&bytes).into_owned())
}

#[tokio::test]
async fn every_route_admits_only_the_callers_of_its_endpoint() {
    let valid = key(1).to_string();
    let unknown = key(2).to_string();
    let callers = [None, Some("sk-other"), Some(valid.as_str()), Some(unknown.as_str())];
    let rented = |needs_keys| Tenancy::Rented { needs_keys };
    for (is_required, tenancy, admitted) in [
        (false, Tenancy::Team, [true, true, true, false]),
        (true, Tenancy::Team, [false, false, true, false]),
        (false, rented(false), [true, true, false, false]),
        (false, rented(true), [false; 4]),
        (true, rented(false), [false; 4]),
    ] {
        let backend = endpoint(is_required, tenancy, &[]);
        for row in keyed_routes() {
            let is_own_state = tenancy == rented(true) && OWN_STATE.contains(&row.path);
            let admitted = if is_own_state { [true, true, false, false] } else { admitted };
            for (shown, is_admitted) in callers.into_iter().zip(admitted) {
                let (status, text) = call(&backend, row, shown).await;
                let case = format!("{is_required} {tenancy:?} {shown:?} {row:?}: {status} {text}");
                assert_eq!(status != 401, is_admitted, "{case}");
                let names_the_way_out = text.contains("team's own machines");
                assert_eq!(names_the_way_out, !is_admitted && tenancy != Tenancy::Team, "{case}");
            }
        }
        let has_worked = !backend.requests.lock().unwrap().is_empty();
        assert_eq!(has_worked, admitted.contains(&true));
    }
}

#[tokio::test]
async fn every_route_that_runs_a_model_keeps_to_the_models_of_the_key() {
    let backend = endpoint(true, Tenancy::Team, &["other"]);
    let shown = key(1).to_string();
    // A coordinator checks the lines of jobs.
    for row in keyed_routes().filter(|row| row.effect == "generates" && !is_batch_api(row.path)) {
        let (status, text) = call(&backend, row, Some(&shown)).await;
        assert_eq!(status, 403, "{row:?}: {text}");
    }
    assert!(backend.requests.lock().unwrap().is_empty());
}
