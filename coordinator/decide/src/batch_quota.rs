//! Bounds on the files and jobs of the batch APIs, for each owner and for the cluster.

use std::collections::{BTreeMap, BTreeSet};

use pomona_common::{BatchId, BatchOwner, limits};

use crate::records::batch_jobs::JobRecord;
use crate::records::batches::BatchBook;

/// An output file and an error file, for which a running job keeps room.
const RESULT_FILES: u64 = 2;
/// Share of a limit from which it is pointed out.
const NEARLY_FULL_PERCENT: u64 = 80;

/// Amounts of everything that is bounded.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Footprint {
    running: u64,
    jobs: u64,
    files: u64,
    bytes: u64,
    text_bytes: u64,
}

impl Footprint {
    pub(crate) fn of_file(bytes: u64, name: &str) -> Self {
        Self { files: 1, bytes, text_bytes: name.len() as u64, ..Self::default() }
    }

    /// `bytes` are those of an input that no file holds.
    pub(crate) fn of_job(job: &JobRecord, bytes: u64) -> Self {
        let metadata = job.spec.metadata.iter().flat_map(|(key, value)| [key, value]);
        let errors = job.errors.iter();
        let errors = errors.flat_map(|error| [&error.code, &error.message].into_iter().chain(&error.param));
        let running = u64::from(!job.status.has_ended());
        Self {
            running,
            jobs: 1,
            files: running * RESULT_FILES,
            bytes,
            text_bytes: metadata.chain(errors).map(|text| text.len() as u64).sum(),
        }
    }

    fn plus(self, other: Self) -> Self {
        Self {
            running: self.running + other.running,
            jobs: self.jobs + other.jobs,
            files: self.files + other.files,
            bytes: self.bytes.saturating_add(other.bytes),
            text_bytes: self.text_bytes + other.text_bytes,
        }
    }

    /// The limits of one owner, or with `None` of the cluster.
    fn limits(owner: Option<BatchOwner>) -> Self {
        let divisor = owner.map_or(1, |_| limits::BATCH_OWNER_DIVISOR);
        Self {
            running: limits::BATCH_RUNNING_JOBS / divisor,
            jobs: limits::BATCH_JOBS / divisor,
            files: limits::BATCH_FILES / divisor,
            bytes: limits::BATCH_STORED_BYTES / divisor,
            text_bytes: limits::BATCH_TEXT_BYTES / divisor,
        }
    }
}

impl BatchBook {
    /// Why an upload of this size would be refused now. The size may be a lower bound.
    pub fn refuses_file(&self, owner: BatchOwner, bytes: u64) -> Option<String> {
        self.refuses(owner, Footprint::of_file(bytes, ""))
    }

    /// Why a job would be refused now. `bytes` are those of an input that no file holds.
    pub fn refuses_job(&self, owner: BatchOwner, bytes: u64) -> Option<String> {
        let wanted = Footprint { running: 1, jobs: 1, files: RESULT_FILES, bytes, text_bytes: 0 };
        self.refuses(owner, wanted)
    }

    /// Why this owner's jobs start no further lines. Lines that have run are always stored.
    pub fn refuses_results(&self, owner: BatchOwner) -> Option<String> {
        // This runs for every line, and the plain sum is a cheap upper bound.
        let most_bytes = self.blobs().map(|blob| blob.bytes).fold(0, u64::saturating_add);
        [Some(owner), None].into_iter().find_map(|scope| {
            let limit = Footprint::limits(scope).bytes;
            let is_full = most_bytes >= limit && self.footprint(scope, |_| true).bytes >= limit;
            is_full.then(|| {
                format!(
                    "{} has reached its limit of {} GiB of files and results: free room with `pomona batch delete` or \
                     `DELETE /v1/files/ID`, or cancel this batch to get its finished lines",
                    subject(scope),
                    limit >> 30
                )
            })
        })
    }

    /// The owners that have nearly reached a limit of storage, each with its usage. `None` stands for the cluster.
    pub fn nearly_full(&self) -> Vec<(Option<BatchOwner>, String)> {
        let of_jobs = self.jobs.values().map(|job| job.spec.owner);
        let owners: BTreeSet<_> = self.files.values().map(|file| file.owner).chain(of_jobs).collect();

        let usage = |scope| {
            let used = self.footprint(scope, |job| !self.is_evictable(job));
            let limits = Footprint::limits(scope);
            let amounts = [
                (used.files, limits.files, "files"),
                (used.jobs, limits.jobs, "jobs"),
                (used.bytes >> 20, limits.bytes >> 20, "MiB"),
                (used.text_bytes >> 10, limits.text_bytes >> 10, "KiB of metadata and file names"),
            ];
            let (used, limit, unit) =
                amounts.into_iter().find(|(used, limit, _)| used * 100 >= limit * NEARLY_FULL_PERCENT)?;
            Some((scope, format!("{used} of {limit} {unit}")))
        };
        std::iter::once(None).chain(owners.into_iter().map(Some)).filter_map(usage).collect()
    }

    pub(crate) fn refuses(&self, owner: BatchOwner, wanted: Footprint) -> Option<String> {
        [Some(owner), None].into_iter().find_map(|scope| {
            let used = self.footprint(scope, |job| !self.is_evictable(job));
            let (limit, remedy) = exceeded(used, wanted, Footprint::limits(scope))?;
            Some(format!("{} has reached its limit of {limit}: {remedy}", subject(scope)))
        })
    }

    /// Drops the oldest ended jobs without results until the bounds hold: OpenAI's API cannot delete a job.
    pub(crate) fn evict_jobs(&mut self, owner: BatchOwner) {
        for scope in [Some(owner), None] {
            while let Some(id) = self.next_eviction(scope) {
                self.jobs.remove(&id);
            }
        }
    }

    fn next_eviction(&self, scope: Option<BatchOwner>) -> Option<BatchId> {
        let (used, limits) = (self.footprint(scope, |_| true), Footprint::limits(scope));
        if used.jobs <= limits.jobs && used.text_bytes <= limits.text_bytes {
            return None;
        }
        let jobs = self.jobs.iter();
        let jobs = jobs.filter(|(_, job)| is_in(scope, job.spec.owner) && self.is_evictable(job));
        jobs.min_by_key(|(_, job)| job.number).map(|(id, _)| *id)
    }

    fn is_evictable(&self, job: &JobRecord) -> bool {
        job.status.has_ended() && job.result_files().all(|id| !self.files.contains_key(&id))
    }

    fn footprint(&self, scope: Option<BatchOwner>, counts: impl Fn(&JobRecord) -> bool) -> Footprint {
        let mut sum = Footprint::default();
        // Equal blobs are stored once.
        let mut blobs = BTreeMap::new();
        for file in self.files.values().filter(|file| is_in(scope, file.owner)) {
            sum = sum.plus(Footprint::of_file(0, &file.name));
            blobs.insert(file.blob.digest, file.blob.bytes);
        }
        let jobs = self.jobs.values();
        for job in jobs.filter(|job| is_in(scope, job.spec.owner) && counts(job)) {
            sum = sum.plus(Footprint::of_job(job, 0));
            blobs.extend(job.blobs().map(|blob| (blob.digest, blob.bytes)));
        }
        sum.bytes = blobs.into_values().fold(0, u64::saturating_add);
        sum
    }
}

fn subject(scope: Option<BatchOwner>) -> &'static str {
    match scope {
        Some(BatchOwner::Key(_)) => "this key",
        Some(BatchOwner::Keyless(_)) => "this machine",
        None => "the cluster",
    }
}

fn is_in(scope: Option<BatchOwner>, owner: BatchOwner) -> bool {
    scope.is_none_or(|scope| scope == owner)
}

/// The first limit that `wanted` would exceed, and the remedy.
fn exceeded(used: Footprint, wanted: Footprint, limits: Footprint) -> Option<(String, &'static str)> {
    const DELETE: &str =
        "delete files and results with `DELETE /v1/files/ID` or `DELETE /v1/messages/batches/ID`";
    let total = used.plus(wanted);
    if total.running > limits.running {
        let limit = format!("{} unfinished batches", limits.running);
        Some((limit, "wait until one ends, or cancel one"))
    } else if total.jobs > limits.jobs {
        Some((format!("{} batches with results", limits.jobs), DELETE))
    } else if total.files > limits.files {
        Some((format!("{} files, results included", limits.files), DELETE))
    } else if total.bytes > limits.bytes {
        Some((format!("{} GiB of files and results", limits.bytes >> 30), DELETE))
    } else if total.text_bytes > limits.text_bytes {
        let limit = format!("{} KiB of batch metadata and file names", limits.text_bytes >> 10);
        Some((limit, DELETE))
    } else {
        None
    }
}
