//! Serves the admin calls that nodes forward, through the same router as the socket. The router authorizes them.

use axum::body::Body;
use axum::http::Request;
use axum::response::{IntoResponse, Response};
use pomona_admin::access::Caller;
use pomona_admin::{AdminError, ErrorCode, Route};
use pomona_common::NodeId;
use pomona_common::protocol::admin::AdminCall;
use pomona_link::{FrameReceiver, FrameSender, LinkError};
use pomona_raft::Replica;

use crate::endpoint::backend::CoordinatorBackend;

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
