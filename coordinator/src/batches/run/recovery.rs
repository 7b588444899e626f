//! Takes segments out of a job, so that their lines run again: lost ones, as after a restore, and outdated ones.

use std::fs::File;
use std::io;

use pomona_common::{BatchId, BlobRef};
use pomona_decide::{BatchCommand, ClusterState, JobRecord, JobTotals, LostSegments};

use super::context::{Context, RunError};
use super::usage;
use crate::batches::blobs::BlobError;

pub(super) async fn is_input_lost(context: &Context, job: &JobRecord) -> bool {
    match &job.input {
        Some(input) => matches!(context.blobs.open(input).await, Err(BlobError::Lost)),
        None => false,
    }
}

/// Returns whether a segment was dropped. With `is_overdue`, so are those that only an absent machine may have.
pub(super) async fn drop_lost_segments(
    context: &Context,
    (id, job): (BatchId, &JobRecord),
    is_overdue: bool,
) -> Result<bool, RunError> {
    // Without the input no line could run again.
    context.blobs.open(job.input.as_ref().ok_or(RunError::Outdated)?).await?;
    let mut kept = Vec::new();
    let mut lost = Vec::new();
    for segment in &job.segments {
        match context.blobs.open(&segment.blob).await {
            Err(BlobError::Lost) => lost.push(segment.blob),
            Err(BlobError::Unavailable(_)) if is_overdue => lost.push(segment.blob),
            opened => kept.push(opened?),
        }
    }
    if lost.is_empty() {
        return Ok(false);
    }
    let (lines, batch) = (drop_segments(context, (id, job), lost, kept).await?, id.public(job.spec.dialect));
    tracing::warn!(batch, lines, "results of a batch are lost, so their lines run again");
    Ok(true)
}

/// `kept` are all other segments of the job. Returns the number of lines that run again.
pub(super) async fn drop_segments(
    context: &Context,
    (id, job): (BatchId, &JobRecord),
    lost: Vec<BlobRef>,
    kept: Vec<File>,
) -> Result<u32, RunError> {
    let state = context.replica().known();
    let totals = context.pass(move || totals_of(kept, &state)).await?;
    let lines = job.totals.lines().saturating_sub(totals.lines());
    let command = LostSegments { job: id, sealed: job.sealed, lost, totals };
    context.propose(BatchCommand::DropSegments(command)).await?;
    Ok(lines)
}

fn totals_of(segments: Vec<File>, state: &ClusterState) -> io::Result<JobTotals> {
    let mut totals = JobTotals::default();
    for mut segment in segments {
        for line in pomona_batch::scan(&mut segment)? {
            let record = line.read_usage(&mut segment)?;
            let record = std::str::from_utf8(&record).ok();
            totals.add(&usage::line_totals(line.succeeded(), record, state));
        }
    }
    Ok(totals)
}
