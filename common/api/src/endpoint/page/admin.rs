//! Passes operators' requests to the admin API. The page may do what commands on its machine may.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::{Extension, Request, State};
use axum::http::{Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use tower_service::Service;

use super::Page;
use crate::access::operators::{NotOperator, Operator};
use crate::backend::Backend;

pub(super) const PREFIX: &str = "/page/admin/";
/// Longer than a change waits for a leader.
const TIMEOUT: Duration = Duration::from_secs(15);
const MAX_RESPONSE_BYTES: usize = 16 << 20;
const NO_RESPONSE: &[u8] =
    br#"{"error":"the coordinator sent no response: run `pomona doctor`","code":"unreachable"}"#;

pub(super) async fn forward<B: Backend>(
    State(page): State<Arc<Page<B>>>,
    Extension(operator): Extension<Option<Operator>>,
    request: Request,
) -> Result<Response, NotOperator> {
    let operator = operator.ok_or(NotOperator::NoSession)?;
    let (head, body) = request.into_parts();
    let path =
        head.uri.path_and_query().and_then(|path| path.as_str().strip_prefix(PREFIX)).unwrap_or_default();
    let (status, body) = call(&page.admin, &operator.name, head.method, path, body).await;
    let headers = [(header::CONTENT_TYPE, "application/json"), (header::CACHE_CONTROL, "no-store")];
    Ok((status, headers, body).into_response())
}

/// Returns the status and the JSON of a path below `/admin/v1/`.
pub(super) async fn call(
    admin: &Router,
    user: &str,
    method: Method,
    path: &str,
    body: Body,
) -> (StatusCode, Bytes) {
    let call = async {
        let request =
            Request::builder().method(method).uri(format!("/admin/v1/{path}")).header("x-pomona-user", user);
        let response = admin.clone().call(request.body(body).ok()?).await.ok()?;
        let (head, body) = response.into_parts();
        Some((head.status, to_bytes(body, MAX_RESPONSE_BYTES).await.ok()?))
    };
    let response = tokio::time::timeout(TIMEOUT, call).await.ok().flatten();
    response.unwrap_or((StatusCode::SERVICE_UNAVAILABLE, Bytes::from_static(NO_RESPONSE)))
}
