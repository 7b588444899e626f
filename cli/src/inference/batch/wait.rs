//! Waits for a job's end, and shows its progress.

use std::time::{Duration, Instant};

use pomona_clocks::wall_s;
use pomona_report::document::printable;

use super::job::Job;
use crate::client::endpoint::batches::BatchClient;
use crate::terminal::format::exact_span;
use crate::terminal::progress::Progress;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Time between progress lines off a terminal: a night fills a few screens of a log.
const LINE_INTERVAL: Duration = Duration::from_secs(30);

/// The wait is bounded by the job's expiry.
pub(super) fn until_ended(
    client: &BatchClient<'_>,
    mut job: Job,
    progress: &Progress,
) -> anyhow::Result<Job> {
    let bar = progress.labelled_steps(job.request_counts.total);
    let (mut printed_at, mut has_warned) = (None::<Instant>, false);
    while !job.has_ended() {
        if let Some(warning) = job.details.end_warning.as_ref().filter(|_| !has_warned) {
            progress.inform(&format!("warning: job {}: {}", job.id, printable(warning)));
            has_warned = true;
        }

        let left_s = job.details.estimated_end_at.map(|end_s| end_s.saturating_sub(wall_s()));
        let text = describe(&job, left_s);
        if bar.is_hidden() && printed_at.is_none_or(|at| at.elapsed() >= LINE_INTERVAL) {
            progress.inform(&text);
            printed_at = Some(Instant::now());
        }
        bar.set_position(job.done());
        bar.set_message(text);
        std::thread::sleep(POLL_INTERVAL);
        job = Job::read(client.get(&format!("batches/{}", job.id))?)?;
    }
    bar.finish_and_clear();
    Ok(job)
}

fn describe(job: &Job, left_s: Option<u64>) -> String {
    let counts = &job.request_counts;
    let state = match &job.details.waiting {
        _ if job.status != "in_progress" => Some(job.status.clone()),
        Some(reason) => Some(format!("waiting: {}", printable(reason))),
        None => left_s.map(|seconds| format!("{} left", exact_span(seconds))),
    };
    let parts = [
        Some(format!("{} of {} rows", job.done(), counts.total)),
        (counts.failed > 0).then(|| format!("{} failed", counts.failed)),
        state,
    ];
    parts.into_iter().flatten().collect::<Vec<_>>().join(", ")
}
