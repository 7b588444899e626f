//! The commands on the files and jobs of the batch APIs. Times are in seconds since 1970.

use pomona_common::policy::spending::Spent;
use pomona_common::{BatchId, BatchOwner, BlobRef, FileId};
use serde::{Deserialize, Serialize};

use crate::records::batch_jobs::{JobError, JobSpec, JobTotals, Segment};

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum BatchCommand {
    AddFile(NewFile),
    DeleteFile(FileId),
    CreateJob(NewJob),
    /// Asks the runner to stop. Finished lines may still be added until it ends the job.
    Cancel {
        job: BatchId,
        now_s: u64,
    },
    /// Records finished lines and charges the key for them.
    AddSegment(NewSegment),
    /// Ends a job: its result files replace its input and segments.
    Finish(JobEnd),
    /// Deletes an ended job with its results.
    DeleteJob(BatchId),
    /// Deletes the files and jobs that are past their retention.
    Prune {
        now_s: u64,
    },
    /// Forgets segments that no machine has, so that their lines run again.
    DropSegments(LostSegments),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewFile {
    pub id: FileId,
    pub owner: BatchOwner,
    pub name: String,
    pub blob: BlobRef,
    /// `None` is the default retention.
    pub expires_after_s: Option<u64>,
    pub now_s: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewJob {
    pub id: BatchId,
    pub spec: JobSpec,
    /// The validated input, or the errors with which the job fails at once.
    pub input: Result<BlobRef, Vec<JobError>>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct NewSegment {
    pub job: BatchId,
    /// The job's count of sealed segments as the runner knows it, so that a stale leader is refused.
    pub sealed: u64,
    /// Trailing segments whose lines the new one contains too.
    pub absorbed: u32,
    pub segment: Segment,
    /// Totals of the new lines only. The same holds for `spent`.
    pub totals: JobTotals,
    pub spent: Vec<Spent>,
    pub now_s: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum JobOutcome {
    Completed,
    Cancelled,
    Expired,
    /// The job cannot go on, for example because its input is lost.
    Failed(JobError),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobEnd {
    pub job: BatchId,
    /// The job's count of sealed segments that the results were written from.
    pub sealed: u64,
    pub outcome: JobOutcome,
    pub output: Option<(FileId, BlobRef)>,
    pub errors: Option<(FileId, BlobRef)>,
    pub now_s: u64,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct LostSegments {
    pub job: BatchId,
    /// The job's count of sealed segments as the runner knows it.
    pub sealed: u64,
    pub lost: Vec<BlobRef>,
    /// Totals of the segments that remain.
    pub totals: JobTotals,
}
