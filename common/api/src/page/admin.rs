//! Passes operators' requests to the machine's admin socket. A node's socket only reads, as it does for commands.

use std::error::Error;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::extract::{Extension, Request, State};
use axum::http::{Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use hyper_util::rt::TokioIo;
use tokio::net::UnixStream;

use super::Page;
use crate::backend::Backend;
use crate::operators::{NotOperator, Operator};

pub(super) const PREFIX: &str = "/page/admin/";
/// Longer than a change waits for a leader.
const TIMEOUT: Duration = Duration::from_secs(15);
const MAX_RESPONSE_BYTES: usize = 16 << 20;
const NO_ANSWER: &[u8] = br#"{"error":"no coordinator answers on this machine, and its node reaches none"}"#;

pub(super) async fn forward<B: Backend>(
    State(page): State<Arc<Page<B>>>,
    Extension(operator): Extension<Option<Operator>>,
    request: Request,
) -> Result<Response, NotOperator> {
    let operator = operator.ok_or(NotOperator::NoSession)?;
    let (head, body) = request.into_parts();
    let path = head.uri.path().strip_prefix(PREFIX).unwrap_or_default();
    let (status, body) = call(&page.state, &operator, head.method, path, body).await;
    let headers = [
        (header::CONTENT_TYPE, "application/json"),
        (header::CACHE_CONTROL, "no-store"),
    ];
    Ok((status, headers, body).into_response())
}

/// Returns the status and the JSON of a path below `/admin/v1/`.
pub(super) async fn call(
    state: &Path,
    operator: &Operator,
    method: Method,
    path: &str,
    body: Body,
) -> (StatusCode, Bytes) {
    let call = async {
        let request = Request::builder()
            .method(method)
            .uri(format!("/admin/v1/{path}"))
            .header(header::HOST, "localhost")
            .header(header::CONNECTION, "close")
            .header("x-pomona-user", &operator.name);
        exchange(&state.join("admin.sock"), request.body(body)?).await
    };
    let answer = tokio::time::timeout(TIMEOUT, call)
        .await
        .ok()
        .and_then(Result::ok);
    answer.unwrap_or((StatusCode::SERVICE_UNAVAILABLE, Bytes::from_static(NO_ANSWER)))
}

async fn exchange(
    socket: &Path,
    request: Request,
) -> Result<(StatusCode, Bytes), Box<dyn Error + Send + Sync>> {
    let stream = TokioIo::new(UnixStream::connect(socket).await?);
    let (mut sender, connection) = hyper::client::conn::http1::handshake(stream).await?;
    let answer = async move {
        let (head, body) = sender.send_request(request).await?.into_parts();
        Ok((head.status, to_bytes(Body::new(body), MAX_RESPONSE_BYTES).await?))
    };
    tokio::join!(answer, connection).0
}
