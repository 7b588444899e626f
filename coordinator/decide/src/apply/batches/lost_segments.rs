//! Takes lost segments out of a job. Their lines stay charged: they were computed.

use super::{Outcome, check_progress, job_mut};
use crate::batch_command::LostSegments;
use crate::records::batch_jobs::{JobStatus, JobTotals, Segment};
use crate::records::batches::BatchBook;
use crate::records::reply::Reply;

pub(super) fn drop_segments(book: &mut BatchBook, command: &LostSegments) -> Outcome {
    let job = job_mut(book, command.job)?;
    let is_kept = |segment: &Segment| !command.lost.contains(&segment.blob);
    if job.segments.iter().all(is_kept) {
        return Ok(Reply::Unchanged);
    }
    check_progress(job, command.sealed)?;
    let kept = job.segments.iter().filter(|segment| is_kept(segment));
    let kept_lines: u64 = kept.map(|segment| u64::from(segment.lines)).sum();
    if kept_lines != u64::from(command.totals.lines()) {
        return Err(format!(
            "the remaining segments have {kept_lines} lines, not {}",
            command.totals.lines()
        ));
    }
    job.segments.retain(is_kept);
    job.totals = JobTotals::default();
    job.totals.add(&command.totals);
    // Proposals that build on the lost segments are refused from now on.
    job.sealed += 1;
    if job.status == JobStatus::Finalizing {
        job.status = JobStatus::InProgress;
        job.times.finalizing_s = None;
    }
    Ok(Reply::Done)
}
