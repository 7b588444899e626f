//! Waits for a job's end, and shows its progress.

use std::time::{Duration, Instant};

use pomona_clocks::wall_s;
use pomona_report::document::printable;

use super::job::Job;
use crate::client::endpoint::batches::BatchClient;
use crate::terminal::format::span;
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
    let (mut pace, mut printed_at) = (Pace::default(), None::<Instant>);
    while !job.has_ended() {
        let left_s = pace.seconds_left(job.done(), job.request_counts.total, wall_s());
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
        None => left_s.map(|seconds| format!("{} left", span(seconds))),
    };
    let parts = [
        Some(format!("{} of {} rows", job.done(), counts.total)),
        (counts.failed > 0).then(|| format!("{} failed", counts.failed)),
        state,
    ];
    parts.into_iter().flatten().collect::<Vec<_>>().join(", ")
}

/// Measures from the first finished rows, because a job may wait long for its model.
#[derive(Default)]
struct Pace {
    /// Rows and time. The wall clock counts a laptop's sleep, in which the job goes on.
    first: Option<(u64, u64)>,
}

impl Pace {
    fn seconds_left(&mut self, done: u64, total: u64, now_s: u64) -> Option<u64> {
        if done == 0 {
            return None;
        }
        let (first_done, first_s) = *self.first.get_or_insert((done, now_s));
        let work = total.saturating_sub(done).saturating_mul(now_s.saturating_sub(first_s));
        work.checked_div(done.saturating_sub(first_done))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_left_ignores_the_wait_for_the_first_rows() {
        let mut pace = Pace::default();
        let left = [(0, 0), (10, 600), (10, 605), (30, 610), (90, 640), (5, 641)]
            .map(|(done, now_s)| pace.seconds_left(done, 100, now_s));
        assert_eq!(left, [None, None, None, Some(35), Some(5), None]);
    }
}
