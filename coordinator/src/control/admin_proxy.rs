//! Serves the admin calls that nodes forward, through the same router as the socket. The router authorizes them.

use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::http::Request;
use axum::response::{IntoResponse, Response};
use pomona_admin::access::Caller;
use pomona_admin::{AdminError, ErrorCode, Route};
use pomona_common::NodeId;
use pomona_common::protocol::admin::{AdminCall, MAX_QUERY_RESPONSE_BYTES};
use pomona_link::{FrameReceiver, FrameSender, LinkError};
use pomona_raft::Replica;

use crate::endpoint::backend::CoordinatorBackend;

/// Nodes of version 0.2.0 wait ten seconds for a response.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

/// Answers one call, as long as the node keeps its access to the route.
pub(crate) async fn serve_call(
    backend: &CoordinatorBackend,
    node: NodeId,
    call: AdminCall,
    send: FrameSender,
    receive: FrameReceiver,
) -> Result<(), LinkError> {
    let method = call.method.clone();
    let path = call.path.clone();
    let lost = access_lost(&backend.replica, node, &method, &path);
    pomona_dispatch::serve_admin_call(send, receive, move || route(backend, node, call), lost).await
}

/// Answers the read of a node before protocol 20: a status of two bytes, then the body.
pub(crate) async fn serve_query(
    backend: &CoordinatorBackend,
    node: NodeId,
    path: String,
    mut send: FrameSender,
) -> Result<(), LinkError> {
    let read = async {
        let (head, body) = route(backend, node, AdminCall::get(path)).await.into_parts();
        let body = to_bytes(body, MAX_QUERY_RESPONSE_BYTES).await.ok()?;
        Some((head.status, body.to_vec()))
    };
    let response = tokio::time::timeout(QUERY_TIMEOUT, read).await;
    let (status, body) = response.ok().flatten().unwrap_or_else(|| {
        let why = "the response is a stream, or too slow or too large for this node's version: update Pomona on this machine";
        let error = AdminError::new(ErrorCode::Unavailable, why);
        (error.code.status(), error.to_bytes())
    });
    send.send_bytes(&status.as_u16().to_be_bytes()).await?;
    send.send_bytes(&body).await?;
    send.finish();
    Ok(())
}

async fn route(backend: &CoordinatorBackend, node: NodeId, call: AdminCall) -> Response {
    let mut request =
        Request::builder().method(call.method.as_str()).uri(call.path).extension(Caller::Node(node));
    if let Some(id) = call.last_event_id {
        request = request.header("last-event-id", id);
    }
    match request.body(Body::from(call.body)) {
        Ok(request) => backend.admin.call(request).await,
        Err(error) => AdminError::new(ErrorCode::BadRequest, error).into_response(),
    }
}

/// Waits until the node may no longer make this call.
async fn access_lost(replica: &Replica, node: NodeId, method: &str, path: &str) {
    let Some((route, _)) = Route::find(method, path) else {
        return;
    };
    let mut state = replica.state();
    let lost = state.wait_for(|state| Caller::Node(node).authorize(state, route, path).is_err());
    // An error means that the coordinator stops.
    let _ = lost.await;
}
