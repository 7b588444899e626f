//! Ends a job: its result files replace its input and segments.

use pomona_batch::{Ending, ResultFiles};
use pomona_clocks::latest_s;
use pomona_common::{BatchDialect, BatchId, BlobRef, FileId};
use pomona_decide::{BatchCommand, JobEnd, JobOutcome, JobRecord};

use super::context::{Context, RunError};
use super::schedule::job_error;
use crate::batches::blobs::{BlobError, BlobWriter, Committed};
use crate::random;

/// The output and the error file, unless they are empty.
type Files = [Option<Committed>; 2];

pub(super) fn lost_outcome() -> JobOutcome {
    JobOutcome::Failed(job_error("file_lost", &BlobError::Lost.to_string()))
}

/// Writes the results and ends the job. A lost segment is an error, after which its lines run again. Beside an older
/// coordinator it fails the job, which still returns its other lines.
pub(super) async fn finish(
    context: &Context,
    (id, job): (BatchId, &JobRecord),
    outcome: JobOutcome,
) -> Result<(), RunError> {
    let input = job.input.as_ref().ok_or(RunError::Outdated)?;
    let mut input = match context.blobs.open(input).await {
        Err(BlobError::Lost) => return end(context, (id, job), lost_outcome(), [None, None]).await,
        opened => opened?,
    };
    let ending = match outcome {
        JobOutcome::Completed => Ending::Completed,
        JobOutcome::Cancelled | JobOutcome::Failed(_) => Ending::Cancelled,
        JobOutcome::Expired => Ending::Expired,
    };
    let mut segments = Vec::new();
    for segment in &job.segments {
        segments.push(context.blobs.open(&segment.blob).await?);
    }
    let (mut output, mut errors) = (context.blobs.create()?, context.blobs.create()?);
    let dialect = job.spec.dialect;
    let written = context.pass(move || {
        let files = match dialect {
            BatchDialect::OpenAi => ResultFiles::OpenAi { output: &mut output, errors: &mut errors },
            BatchDialect::Anthropic => ResultFiles::Anthropic(&mut output),
        };
        pomona_batch::write_results(id, &mut input, &mut segments, ending, files)?;
        Ok((output, errors))
    });
    let (output, errors) = written.await?;
    let files = [commit(context, output).await?, commit(context, errors).await?];
    end(context, (id, job), outcome, files).await
}

async fn commit(context: &Context, writer: BlobWriter) -> Result<Option<Committed>, BlobError> {
    match writer.bytes() {
        0 => Ok(None),
        _ => context.blobs.commit(writer).await.map(Some),
    }
}

pub(super) async fn end(
    context: &Context,
    (id, job): (BatchId, &JobRecord),
    outcome: JobOutcome,
    files: Files,
) -> Result<(), RunError> {
    let end = JobEnd {
        job: id,
        sealed: job.sealed,
        outcome: outcome.clone(),
        output: new_file(files[0].as_ref())?,
        errors: new_file(files[1].as_ref())?,
        now_s: latest_s(),
    };
    context.propose(BatchCommand::Finish(end)).await?;
    let (batch, totals) = (id.public(job.spec.dialect), &job.totals);
    tracing::info!(
        batch,
        ?outcome,
        succeeded = totals.succeeded,
        failed = totals.failed,
        "a batch has ended"
    );
    Ok(())
}

fn new_file(file: Option<&Committed>) -> Result<Option<(FileId, BlobRef)>, RunError> {
    let file = file.map(|file| Ok((FileId::from_bits(random()?), file.blob())));
    file.transpose()
}
