//! Collects a job's finished lines in a segment, and commits segments while further lines run.

use std::io;
use std::sync::Arc;

use pomona_api::{Backend, LineResult, PendingCharge};
use pomona_batch::FinishedLine;
use pomona_clocks::wall_s;
use pomona_common::{BatchId, limits};
use pomona_decide::{BatchCommand, JobRecord, JobTotals, NewSegment, Segment};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::Instant;

use super::context::{Context, RunError};
use super::usage;
use crate::batches::blobs::BlobWriter;
use crate::endpoint::keys;

/// Finished lines that are not committed yet. Their bodies are in a temporary file.
struct OpenSegment {
    writer: BlobWriter,
    totals: JobTotals,
    charge: PendingCharge,
    records: Vec<String>,
}

impl OpenSegment {
    fn new(context: &Context) -> Result<Self, RunError> {
        Ok(Self {
            writer: context.blobs.create()?,
            totals: JobTotals::default(),
            charge: PendingCharge::default(),
            records: Vec::new(),
        })
    }
}

pub(super) struct Recorder {
    context: Arc<Context>,
    id: BatchId,
    /// The job's count of segments once the running commit has ended.
    sealed: u64,
    open: OpenSegment,
    seal_at: Option<Instant>,
    /// At most one task, which returns the number of its usage records that the ledgers lack, or `None` if they have all.
    commits: JoinSet<Result<Option<u64>, RunError>>,
    /// The sum of those.
    unstored: Option<u64>,
}

impl Recorder {
    /// Fails if the disk is full, so that no line runs in vain.
    pub(super) fn new(context: &Arc<Context>, id: BatchId, job: &JobRecord) -> Result<Self, RunError> {
        let open = OpenSegment::new(context)?;
        let mut commits = JoinSet::new();
        let (shared, resumed) = (context.clone(), job.clone());
        commits.spawn(async move { Ok(usage::replay(&shared, &resumed).await.is_err().then_some(0)) });
        Ok(Self {
            context: context.clone(),
            id,
            sealed: job.sealed,
            open,
            seal_at: None,
            commits,
            unstored: None,
        })
    }

    /// Whether no further line should start: commits lag, or results have reached their limit.
    pub(super) fn is_full(&self) -> bool {
        let state = self.context.replica().known();
        let job = state.batches.jobs.get(&self.id);
        self.open.totals.lines() >= limits::JOB_UNSEALED_LINES
            || job.is_some_and(|job| state.batches.refuses_results(job.spec.owner).is_some())
    }

    pub(super) async fn add(&mut self, index: u32, result: LineResult) -> Result<(), RunError> {
        let line = FinishedLine {
            index,
            status: result.status,
            body: result.body,
            usage: result.record.clone().unwrap_or_default().into_bytes(),
        };
        let mut bytes = Vec::new();
        line.write(&mut bytes)?;
        self.open.writer.append(&bytes).await?;
        let state = self.context.replica().known();
        let totals = usage::line_totals(line.succeeded(), result.record.as_deref(), &state);
        self.open.totals.add(&totals);
        self.open.charge.merge(result.charge);
        self.open.records.extend(result.record);
        Ok(())
    }

    /// Begins to commit the open segment if its time has come.
    pub(super) fn seal_if_due(&mut self) -> Result<(), RunError> {
        if !self.commits.is_empty() || self.open.totals.lines() == 0 {
            return Ok(());
        }
        if Instant::now() >= *self.seal_at.get_or_insert_with(|| self.context.reserve_commit()) {
            let segment = std::mem::replace(&mut self.open, OpenSegment::new(&self.context)?);
            self.commits.spawn(commit(self.context.clone(), self.id, self.sealed, segment));
            self.sealed += 1;
            self.seal_at = None;
        }
        Ok(())
    }

    /// Waits for the running commit; `None` if there is none. Safe to cancel.
    pub(super) async fn committed(&mut self) -> Option<Result<(), RunError>> {
        let result = self.commits.join_next().await?;
        let unstored = result.unwrap_or_else(|error| Err(error.into()));
        Some(unstored.map(|unstored| self.unstored = sum(self.unstored, unstored)))
    }

    /// Commits the remaining lines at once, and returns the job's record with all of them.
    pub(super) async fn close(mut self) -> Result<JobRecord, RunError> {
        self.committed().await.transpose()?;
        if self.open.totals.lines() > 0 {
            let unstored = commit(self.context.clone(), self.id, self.sealed, self.open).await?;
            self.unstored = sum(self.unstored, unstored);
            self.sealed += 1;
        }
        let job = self.context.job_at(self.id, self.sealed)?;
        // The results do not wait for a ledger that stays full.
        if let Some(unstored) = self.unstored
            && let Err(error) = usage::replay(&self.context, &job).await
        {
            pomona_api::Backend::usage(&*self.context.backend).count_lost(unstored);
            tracing::warn!(
                batch = self.id.public(job.spec.dialect), %error,
                "cannot store the usage records of a batch, so reports may be incomplete: check the coordinators' disks"
            );
        }
        Ok(job)
    }
}

fn sum(left: Option<u64>, right: Option<u64>) -> Option<u64> {
    left.into_iter().chain(right).reduce(u64::saturating_add)
}

/// Commits a segment together with the trailing ones that it absorbs, and then stores its usage records.
async fn commit(
    context: Arc<Context>,
    id: BatchId,
    sealed: u64,
    open: OpenSegment,
) -> Result<Option<u64>, RunError> {
    let job = context.job_at(id, sealed)?;
    let sizes: Vec<u64> = job.segments.iter().map(|segment| segment.blob.bytes).collect();
    let absorbed = pomona_batch::absorbed(&sizes, open.writer.bytes());
    let (mut writer, mut lines) = (open.writer, open.totals.lines());
    for segment in &job.segments[sizes.len() - absorbed..] {
        let mut file = context.blobs.open(&segment.blob).await?;
        writer = spawn_blocking(move || io::copy(&mut file, &mut writer).map(|_| writer)).await??;
        lines += segment.lines;
    }
    let committed = context.blobs.commit(writer).await?;
    let segment = NewSegment {
        job: id,
        sealed,
        absorbed: absorbed as u32,
        segment: Segment { blob: committed.blob(), lines },
        totals: open.totals,
        spent: open.charge.spent(),
        now_s: wall_s(),
    };
    context.propose(BatchCommand::AddSegment(segment)).await?;
    // The endpoint must know the charge from the state before it stops counting it as pending.
    keys::learn(context.backend.access(), context.replica());
    drop(open.charge);
    Ok(usage::store(&context, job.spec.owner, &open.records)
        .await
        .is_err()
        .then_some(open.records.len() as u64))
}
