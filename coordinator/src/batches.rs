//! Durable batch jobs: their HTTP routes on every coordinator, their runner on the leader, and the blobs that hold
//! their inputs and results.

pub(crate) mod blobs;
mod http;
pub(crate) mod kept_model;
pub(crate) mod run;
pub(crate) mod waiting;

use std::sync::Arc;

use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::batches::blobs::Blobs;
use crate::endpoint::backend::CoordinatorBackend;

/// Lets the backend answer the Batch and Files APIs until `stop` is cancelled.
pub(crate) fn serve(
    backend: &Arc<CoordinatorBackend>,
    blobs: &Blobs,
    tasks: &mut JoinSet<()>,
    stop: CancellationToken,
) {
    let router = http::router(backend.clone(), blobs.clone());
    let attached = backend.batch_routes.clone().attach(router);
    tasks.spawn(async move {
        let _attached = attached;
        stop.cancelled().await;
    });
}
