//! Takes one job to its end, and starts it again from the replicated state after an error.

use std::sync::Arc;
use std::time::Duration;

use pomona_common::{BatchId, limits};
use pomona_decide::{JobError, JobOutcome, JobRecord};
use tokio::time::{Instant, sleep, timeout};

use super::context::{Context, RunError, window_now_s};
use super::lines::Lines;
use super::recorder::Recorder;
use super::schedule::{due_outcome, job_error, outcome_without_results};
use super::{recovery, results};
use crate::batches::blobs::BlobError;

const INITIAL_PAUSE: Duration = Duration::from_millis(500);
const MAX_PAUSE: Duration = Duration::from_secs(30);

pub(super) async fn run(context: Arc<Context>, id: BatchId) {
    let (mut pause, mut sealed) = (INITIAL_PAUSE, 0);
    let (mut unavailable_since, mut failing_since) = (None, None);
    while let Err(error) = Box::pin(attempt(&context, id)).await {
        let Some(job) = context.job(id) else {
            return;
        };
        let Err(error) = Box::pin(recover(&context, (id, &job), error, &mut unavailable_since)).await else {
            continue;
        };
        if let Some(failure) = lasting_failure(&error)
            // A laptop may wake long after the job's expiry, and meet one passing error.
            && (job.segments.is_empty() || failing_since.get_or_insert_with(Instant::now).elapsed() >= MAX_PAUSE)
            && let Some(outcome) = outcome_without_results(&job, failure, window_now_s())
            && results::end(&context, (id, &job), outcome, [None, None]).await.is_ok()
        {
            return;
        }
        if std::mem::replace(&mut sealed, job.sealed) != job.sealed {
            (pause, failing_since) = (INITIAL_PAUSE, None);
        }
        let batch = id.public(job.spec.dialect);
        tracing::warn!(batch, %error, retry_in = ?pause, "a batch is paused");
        let reason = format!("it is paused: {error}");
        context.backend.job_waits.set(job.number, Some(reason));
        // A cancellation or the expiry ends the pause.
        let due = due_outcome(&job, window_now_s());
        let changed = async {
            while context.job(id).is_some_and(|job| due_outcome(&job, window_now_s()) == due) {
                sleep(INITIAL_PAUSE).await;
            }
        };
        let _ = timeout(pause, changed).await;
        pause = (pause * 2).min(MAX_PAUSE);
    }
}

/// Mends an error that lost segments have caused. Any other one is returned.
async fn recover(
    context: &Context,
    (id, job): (BatchId, &JobRecord),
    error: RunError,
    unavailable_since: &mut Option<(u64, Instant)>,
) -> Result<(), RunError> {
    // A job that has progressed since had all its segments.
    let earlier = unavailable_since.take().filter(|(sealed, _)| *sealed == job.sealed);
    let is_overdue = match &error {
        RunError::Blob(BlobError::Lost) => false,
        RunError::Blob(BlobError::Unavailable(_)) => {
            let since = earlier.map_or_else(Instant::now, |(_, since)| since);
            *unavailable_since = Some((job.sealed, since));
            // Results that cannot be computed again are worth a longer wait.
            let may_run = job.times.cancelling_s.is_none() && window_now_s() < job.spec.expires_s;
            if !may_run || since.elapsed() < limits::BLOB_HOLDER_ABSENCE {
                return Err(error);
            }
            true
        }
        _ => return Err(error),
    };
    if recovery::drop_lost_segments(context, (id, job), is_overdue).await? { Ok(()) } else { Err(error) }
}

/// What a job fails with if this error lasts. Other errors are the cluster's, and pass.
fn lasting_failure(error: &RunError) -> Option<JobError> {
    let code = match error {
        RunError::Blob(_) => "storage_unavailable",
        RunError::Task(_) => "server_error",
        _ => return None,
    };
    Some(job_error(code, &error.to_string()))
}

async fn attempt(context: &Arc<Context>, id: BatchId) -> Result<(), RunError> {
    // A new leader may not have applied its predecessor's last segment yet.
    context.replica().read().await?;
    let Some(job) = context.job(id) else {
        return Ok(());
    };
    let mut recorder = Recorder::new(context, id, &job)?;
    let failure = match due_outcome(&job, window_now_s()) {
        Some(_) => None,
        None => match Lines::load(context, id, &job).await {
            Err(RunError::Blob(BlobError::Lost)) => {
                if !recovery::is_input_lost(context, &job).await {
                    return Err(BlobError::Lost.into());
                }
                Some(results::lost_outcome())
            }
            lines => lines?.ok_or(RunError::Outdated)?.send(&mut recorder).await?.map(JobOutcome::Failed),
        },
    };
    let job = recorder.close().await?;
    let outcome = failure.or_else(|| due_outcome(&job, window_now_s()));
    results::finish(context, (id, &job), outcome.ok_or(RunError::Outdated)?).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_storage_errors_and_panics_can_fail_a_job() {
        let mut tasks = tokio::task::JoinSet::<()>::new();
        tasks.spawn(async { panic!("planted") });
        let panic = tasks.join_next().await.unwrap().unwrap_err();
        let full = std::io::Error::from(std::io::ErrorKind::StorageFull);
        let code = |error: RunError| lasting_failure(&error).map(|failure| failure.code);
        assert_eq!(code(panic.into()).as_deref(), Some("server_error"));
        assert_eq!(code(full.into()).as_deref(), Some("storage_unavailable"));
        assert_eq!(code(RunError::Outdated), None);
    }
}
