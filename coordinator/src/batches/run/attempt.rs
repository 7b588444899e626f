//! One attempt at a line. It is given up if it stands still on a version of its model that is gone.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::FutureExt;
use pomona_api::{ErrorReply, LineOptions, LineOutcome, LineResult, PendingCharge, RetryCause};
use pomona_common::{Failure, RequestId};
use pomona_decide::JobSpec;
use tokio::time::sleep;

use crate::endpoint::backend::CoordinatorBackend;

/// Time without a token after which a line of a replaced version starts again. Its failover would search for minutes.
const OUTDATED_SILENCE: Duration = Duration::from_secs(3);

/// A panic fails the line: it would recur at every restart of the job.
pub(super) async fn run_line(
    backend: &Arc<CoordinatorBackend>,
    spec: &JobSpec,
    model: &str,
    body: Vec<u8>,
    mut options: LineOptions,
) -> LineOutcome {
    options.origin = backend.replica.known().job_origin(spec.owner);
    let progress = options.progress.clone();
    let version = || {
        let found = pomona_api::find_model(&**backend, model).ok();
        found.map(|(record, _)| record.digests)
    };
    let run = pomona_api::run_line_with(backend, spec.owner.key(), spec.endpoint, body, options);
    tokio::select! {
        // The version is read before the line resolves its model.
        biased;
        () = until_outdated(version, &progress) => {
            let failure = Failure::ModelNotLoaded {
                model: model.to_owned(),
                cause: pomona_common::failure::Absence::NotLoaded,
                detail: "it was updated or removed".into(),
            };
            LineOutcome::Retry {
                cause: RetryCause::ModelNotLoaded,
                after: Duration::ZERO,
                result: failed(spec, &failure),
            }
        }
        outcome = AssertUnwindSafe(Box::pin(run)).catch_unwind() => outcome.unwrap_or_else(|_| {
            let detail = "this request caused a panic: see the coordinator's log".into();
            LineOutcome::Done(failed(spec, &Failure::Internal { detail }))
        }),
    }
}

/// Waits until the version has changed and the line makes no progress.
async fn until_outdated<V: PartialEq>(version: impl Fn() -> V, progress: &AtomicU64) {
    let first = version();
    loop {
        let before = progress.load(Ordering::Relaxed);
        sleep(OUTDATED_SILENCE).await;
        if progress.load(Ordering::Relaxed) == before && version() != first {
            return;
        }
    }
}

fn failed(spec: &JobSpec, failure: &Failure) -> LineResult {
    let error = ErrorReply::from(failure);
    LineResult {
        request: RequestId::from_bits(0),
        status: error.status.as_u16(),
        body: error.body(spec.dialect.into()).to_string().into_bytes(),
        record: None,
        charge: PendingCharge::default(),
    }
}
