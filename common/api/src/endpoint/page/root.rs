//! Offers the cluster's root certificate to every client of the endpoint.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::State;
use axum::http::{Method, header};
use axum::response::{IntoResponse, Response};
use pomona_link::https::key_fingerprint;
use serde_json::{Value, json};

use super::{Page, admin};
use crate::backend::Backend;
use crate::http::error::json_response;

pub(super) async fn root<B: Backend>(State(page): State<Arc<Page<B>>>) -> Response {
    let (status, body) = admin::call(&page.admin, "dashboard", Method::GET, "tls/root", Body::empty()).await;
    let reply: Value = serde_json::from_slice(&body).unwrap_or_default();
    let Some(certificate) = reply["certificate"].as_str() else {
        return (status, [(header::CONTENT_TYPE, "application/json")], body).into_response();
    };
    let fingerprint = key_fingerprint(certificate).map(|print| print.to_string());
    json_response(status, &json!({ "certificate": certificate, "fingerprint": fingerprint }))
}
