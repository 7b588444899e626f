//! Decides which jobs run, and how they end.

use std::collections::BTreeMap;

use pomona_common::{BatchId, BatchOwner, limits};
use pomona_decide::{BatchBook, JobError, JobOutcome, JobRecord, JobStatus};

/// Time after a job's expiry for which its finished lines wait for a disk or a machine to come back.
const STORAGE_GRACE_S: u64 = 24 * 3600;
/// The same after a cancellation. It is shorter, as a job cannot be deleted before its end.
const CANCEL_GRACE_S: u64 = 3600;

/// The outcome of a job that sends no more lines.
pub(super) fn due_outcome(job: &JobRecord, now_s: u64) -> Option<JobOutcome> {
    if job.status == JobStatus::Cancelling {
        Some(JobOutcome::Cancelled)
    } else if job.remaining() == 0 {
        Some(JobOutcome::Completed)
    } else {
        (now_s >= job.spec.expires_s).then_some(JobOutcome::Expired)
    }
}

/// The outcome of a job whose results cannot be written, once further waiting is of no use.
pub(super) fn outcome_without_results(job: &JobRecord, error: JobError, now_s: u64) -> Option<JobOutcome> {
    if job.segments.is_empty() {
        return due_outcome(job, now_s);
    }
    let deadline_s = match job.times.cancelling_s {
        Some(cancelling_s) => cancelling_s.saturating_add(CANCEL_GRACE_S),
        None => job.spec.expires_s.saturating_add(STORAGE_GRACE_S),
    };
    (now_s >= deadline_s).then_some(JobOutcome::Failed(error))
}

pub(super) fn job_error(code: &str, message: &str) -> JobError {
    JobError { code: code.to_owned(), message: message.to_owned(), param: None, line: None }
}

/// Jobs to start beside the running ones: all that only have to end, and others as far as there is room. Owners with
/// fewer running jobs go first, then older jobs. A running job that waits takes no room.
pub(super) fn jobs_to_start(
    book: &BatchBook,
    is_running: impl Fn(BatchId) -> bool,
    is_waiting: impl Fn(&JobRecord) -> bool,
    now_s: u64,
) -> Vec<BatchId> {
    let (mut starting, mut waiting) = (Vec::new(), Vec::new());
    let mut active: BTreeMap<BatchOwner, usize> = BTreeMap::new();
    for (&id, job) in book.jobs.iter().filter(|(_, job)| !job.status.has_ended()) {
        match (is_running(id), due_outcome(job, now_s).is_some()) {
            (true, true) => {}
            (true, false) if is_waiting(job) => {}
            (true, false) => *active.entry(job.spec.owner).or_default() += 1,
            (false, true) => starting.push(id),
            (false, false) => waiting.push((job.number, id, job.spec.owner)),
        }
    }
    waiting.sort_unstable();
    let room = limits::ACTIVE_JOBS.saturating_sub(active.values().sum());
    let mut ranked = Vec::new();
    for (number, id, owner) in waiting {
        let rank = active.entry(owner).or_default();
        if *rank < limits::ACTIVE_JOBS_OF_OWNER {
            ranked.push((*rank, number, id));
            *rank += 1;
        }
    }
    ranked.sort_unstable();
    starting.extend(ranked.into_iter().take(room).map(|(.., id)| id));
    starting
}

#[cfg(test)]
mod tests {
    use pomona_common::{BatchDialect, BatchEndpoint, BlobDigest, BlobRef, KeyId};
    use pomona_decide::{JobSpec, JobTimes, JobTotals, Segment};

    use super::*;

    const EXPIRES_S: u64 = 1000;

    fn job(number: u64, key: u128) -> JobRecord {
        JobRecord {
            number,
            spec: JobSpec {
                owner: BatchOwner::Key(KeyId::from_bits(key)),
                dialect: BatchDialect::OpenAi,
                endpoint: BatchEndpoint::Chat,
                input_file: None,
                lines: 2,
                model: None,
                metadata: BTreeMap::new(),
                created_s: 0,
                expires_s: EXPIRES_S,
                output_expires_after_s: None,
            },
            status: JobStatus::InProgress,
            times: JobTimes::default(),
            input: None,
            segments: Vec::new(),
            sealed: 0,
            totals: JobTotals::default(),
            output_file: None,
            error_file: None,
            errors: Vec::new(),
        }
    }

    /// Numbers of the jobs that start, given each job's key in order of creation.
    fn started(keys: impl Iterator<Item = u128>, running: u128, now_s: u64) -> Vec<u128> {
        started_beside(keys, (running, 0), now_s)
    }

    /// The same, if the first of the running jobs wait.
    fn started_beside(
        keys: impl Iterator<Item = u128>,
        (running, waiting): (u128, u64),
        now_s: u64,
    ) -> Vec<u128> {
        let jobs = (0..).zip(keys);
        let jobs =
            jobs.map(|(number, key): (u64, u128)| (BatchId::from_bits(number.into()), job(number, key)));
        let book = BatchBook { jobs: jobs.collect(), ..BatchBook::default() };
        let ids = jobs_to_start(&book, |id| id.bits() < running, |job| job.number < waiting, now_s);
        ids.into_iter().map(|id| id.bits()).collect()
    }

    #[test]
    fn an_owner_with_many_jobs_leaves_room_for_others() {
        let keys = || std::iter::repeat_n(1, 40).chain([2]);
        assert_eq!(started(keys(), 0, 0), [0, 40, 1, 2, 3, 4, 5, 6, 7]);
        assert_eq!(started(keys(), 7, 0), [40, 7]);
    }

    #[test]
    fn waiting_jobs_hold_no_place_in_the_cluster_or_of_their_owner() {
        assert!(started_beside(0..34, (32, 0), 0).is_empty());
        assert_eq!(started_beside(0..34, (32, 1), 0), [32]);
        let one_owner = || std::iter::repeat_n(1, 10);
        assert!(started_beside(one_owner(), (8, 0), 0).is_empty());
        assert_eq!(started_beside(one_owner(), (8, 8), 0), [8, 9]);
    }

    #[test]
    fn waiting_jobs_expire_although_there_is_no_room() {
        let running = limits::ACTIVE_JOBS as u128;
        assert_eq!(started(0..running + 2, running - 1, 0), [running - 1]);
        assert!(started(0..running + 2, running, 0).is_empty());
        assert_eq!(started(0..running + 2, running, EXPIRES_S), [running, running + 1]);
    }

    #[test]
    fn a_job_with_all_lines_completes_even_after_its_expiry() {
        let mut job = job(0, 1);
        assert_eq!(due_outcome(&job, EXPIRES_S - 1), None);
        assert_eq!(due_outcome(&job, EXPIRES_S), Some(JobOutcome::Expired));
        (job.totals.succeeded, job.totals.failed) = (1, 1);
        assert_eq!(due_outcome(&job, EXPIRES_S), Some(JobOutcome::Completed));
        job.status = JobStatus::Cancelling;
        assert_eq!(due_outcome(&job, 0), Some(JobOutcome::Cancelled));
    }

    #[test]
    fn finished_lines_wait_a_bounded_time_for_storage() {
        let mut job = job(0, 1);
        let error = job_error("storage_unavailable", "full");
        let outcome = |job: &JobRecord, now_s| outcome_without_results(job, error.clone(), now_s);
        assert_eq!(outcome(&job, 0), None);
        job.status = JobStatus::Cancelling;
        assert_eq!(outcome(&job, 0), Some(JobOutcome::Cancelled));
        let blob = BlobRef { digest: BlobDigest([0; 32]), bytes: 1 };
        job.segments.push(Segment { blob, lines: 1 });
        assert_eq!(outcome(&job, EXPIRES_S), None);
        let failed = JobOutcome::Failed(error.clone());
        assert_eq!(outcome(&job, EXPIRES_S + STORAGE_GRACE_S), Some(failed.clone()));
        job.times.cancelling_s = Some(1);
        assert_eq!(outcome(&job, CANCEL_GRACE_S), None);
        assert_eq!(outcome(&job, CANCEL_GRACE_S + 1), Some(failed));
    }
}
