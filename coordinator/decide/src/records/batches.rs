//! The files and jobs of the batch APIs, and their retention.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use pomona_common::{BatchId, BatchOwner, BlobRef, FileId, limits};
use serde::{Deserialize, Serialize};

use crate::records::batch_jobs::JobRecord;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum FilePurpose {
    Batch,
    BatchOutput,
    /// Results of a job in Anthropic's dialect, which are reached through the job only.
    MessageResults,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileRecord {
    /// Order of creation among all jobs and files.
    pub number: u64,
    pub owner: BatchOwner,
    pub name: String,
    pub purpose: FilePurpose,
    pub blob: BlobRef,
    pub created_s: u64,
    pub expires_s: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct BatchBook {
    pub files: BTreeMap<FileId, FileRecord>,
    pub jobs: BTreeMap<BatchId, JobRecord>,
    /// The number of the latest file or job; 0 if there never was one.
    pub last_number: u64,
}

/// The end of a lifetime that began at `from_s`. The default retention is also the longest.
pub(crate) fn expiry_s(from_s: u64, lifetime_s: Option<u64>) -> u64 {
    let longest_s = limits::BATCH_RETENTION.as_secs();
    from_s.saturating_add(lifetime_s.map_or(longest_s, |lifetime_s| lifetime_s.min(longest_s)))
}

/// Whether the record of an ended job is past the default retention, which its results cannot outlive.
pub(crate) fn is_past_retention(job: &JobRecord, now_s: u64) -> bool {
    let ended_s = job.times.ended_s;
    ended_s.is_some_and(|ended_s| expiry_s(ended_s, None) <= now_s)
}

impl BatchBook {
    pub fn job(&self, owner: BatchOwner, id: BatchId) -> Option<&JobRecord> {
        self.jobs.get(&id).filter(|job| job.spec.owner == owner)
    }

    /// Lists the jobs of this owner, newest first.
    pub fn jobs_of(&self, owner: BatchOwner) -> Vec<(BatchId, &JobRecord)> {
        let jobs = self.jobs.keys();
        let mut jobs: Vec<_> = jobs.filter_map(|id| Some((*id, self.job(owner, *id)?))).collect();
        jobs.sort_by_key(|(_, job)| Reverse(job.number));
        jobs
    }

    pub fn has_owner(&self, owner: BatchOwner) -> bool {
        self.files.values().any(|file| file.owner == owner)
            || self.jobs.values().any(|job| job.spec.owner == owner)
    }

    /// Iterates over every reference to a blob. A digest may occur more than once.
    pub fn blobs(&self) -> impl Iterator<Item = &BlobRef> {
        let of_jobs = self.jobs.values().flat_map(JobRecord::blobs);
        self.files.values().map(|file| &file.blob).chain(of_jobs)
    }

    /// Whether a file or a job is due for deletion.
    pub fn needs_pruning(&self, now_s: u64) -> bool {
        self.files.values().any(|file| file.expires_s <= now_s)
            || self.jobs.values().any(|job| is_past_retention(job, now_s))
    }
}
