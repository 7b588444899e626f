//! Forwards calls of the Batch and Files APIs to a coordinator.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::{Response, StatusCode};
use pomona_api::ErrorReply;
use pomona_common::protocol::batch_call::BatchCall;
use pomona_common::protocol::stream_request::StreamRequest;
use pomona_common::{MachineRole, limits};
use pomona_dispatch::AcceptedCall;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};

use crate::cluster::coordinators::Coordinators;
use crate::cluster::keys::Keys;

/// Wait for one coordinator to accept a call. A live one does within a round trip.
const READY_TIMEOUT: Duration = Duration::from_secs(5);
/// Wait for a session while the node starts or wakes, or a coordinator restarts.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const CONNECT_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Wait for one of the node's transfers to end.
const TRANSFER_WAIT: Duration = Duration::from_mins(1);
const RETRY_AFTER_S: u64 = 5;

pub(crate) struct BatchProxy {
    coordinators: Coordinators,
    keys: Keys,
    transfers: Arc<Semaphore>,
}

impl BatchProxy {
    pub(crate) fn new(coordinators: Coordinators, keys: Keys) -> Self {
        Self { coordinators, keys, transfers: Arc::new(Semaphore::new(limits::NODE_TRANSFERS)) }
    }

    pub(crate) async fn forward(&self, call: BatchCall, body: Body) -> Result<Response<Body>, ErrorReply> {
        if self.keys.role() == Some(MachineRole::Rented) {
            return Err(pomona_api::rented_endpoint());
        }
        let permit = if call.is_transfer() { Some(self.transfer_permit().await?) } else { None };
        let accepted = self.offer(&StreamRequest::Batch(Box::new(call))).await?;
        accepted.exchange(body, permit).await.map_err(|error| {
            unavailable(format!("the coordinator was lost during the request ({error}): check whether it took effect, and repeat it if not"))
        })
    }

    async fn transfer_permit(&self) -> Result<OwnedSemaphorePermit, ErrorReply> {
        let permit = timeout(TRANSFER_WAIT, self.transfers.clone().acquire_owned()).await;
        permit.ok().and_then(Result::ok).ok_or_else(|| {
            let message = format!(
                "this node already runs {} uploads and downloads: wait for one to end",
                limits::NODE_TRANSFERS
            );
            ErrorReply::new(StatusCode::TOO_MANY_REQUESTS, "overloaded", message)
                .with_retry_after(RETRY_AFTER_S)
        })
    }

    /// Finds a coordinator that accepts the call, the nearest first.
    async fn offer(&self, request: &StreamRequest) -> Result<AcceptedCall, ErrorReply> {
        self.coordinators.hurry();
        let deadline = Instant::now() + CONNECT_TIMEOUT;
        while !self.coordinators.any() && Instant::now() < deadline {
            tokio::time::sleep(CONNECT_POLL_INTERVAL).await;
        }
        for session in self.coordinators.open_sessions() {
            if let Some(accepted) = AcceptedCall::offer(&session, request, READY_TIMEOUT).await {
                return Ok(accepted);
            }
        }
        Err(unavailable(
            "batches and their files need a coordinator, and none responds: check the network and that Pomona runs there, or join a cluster with `pomona join TOKEN`",
        ))
    }
}

fn unavailable(message: impl Into<String>) -> ErrorReply {
    ErrorReply::new(StatusCode::SERVICE_UNAVAILABLE, "no_coordinator", message)
        .with_retry_after(RETRY_AFTER_S)
}
