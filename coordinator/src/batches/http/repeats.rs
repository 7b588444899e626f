//! Recognises a repeated creation of a job, so that a lost response does not run the job twice.
//!
//! The lower half of a job's id is a hash of its request. The upper half is random, or a hash of the `Idempotency-Key`.

use axum::http::HeaderMap;
use pomona_common::{BatchId, BlobDigest, limits};
use pomona_decide::{BatchBook, JobSpec, JobStatus};
use serde_json::json;
use sha2::{Digest, Sha256};

/// The SDKs of OpenAI and Anthropic send no idempotency key, but count their attempts in this header.
pub(super) const RETRY_COUNT_HEADER: &str = "x-stainless-retry-count";

#[derive(Debug, Clone, Copy)]
pub(super) struct Attempt {
    /// The id that this attempt gives a new job.
    pub(super) id: BatchId,
    /// Whether an earlier attempt may have created the job under another id.
    is_unkeyed_retry: bool,
}

impl Attempt {
    pub(super) fn new(headers: &HeaderMap, spec: &JobSpec, input: BlobDigest, random: u64) -> Self {
        let key = headers.get("idempotency-key").filter(|key| !key.is_empty());
        let request = json!([
            spec.owner,
            spec.dialect,
            spec.endpoint,
            spec.input_file,
            spec.metadata,
            spec.expires_s - spec.created_s,
            spec.output_expires_after_s,
            input.to_string(),
        ]);
        let upper = key.map_or(random, |key| hash(key.as_bytes()));
        let lower = hash(request.to_string().as_bytes());
        let is_retry = headers.get(RETRY_COUNT_HEADER).is_some_and(|count| count != "0");
        Self {
            id: BatchId::from_bits((u128::from(upper) << 64) | u128::from(lower)),
            is_unkeyed_retry: is_retry && key.is_none(),
        }
    }

    /// Finds the job that this attempt or an earlier one has created.
    pub(super) fn created(self, book: &BatchBook, spec: &JobSpec) -> Option<BatchId> {
        let found = book.jobs_of(spec.owner).into_iter().find(|(id, job)| {
            let is_same_request = id.bits() as u64 == self.id.bits() as u64;
            let age_s = spec.created_s.saturating_sub(job.spec.created_s);
            // Only a client that got the response can have cancelled the job.
            let is_wanted = job.times.cancelling_s.is_none() && job.status != JobStatus::Failed;
            let is_candidate = is_same_request && is_wanted && age_s <= limits::JOB_RETRY_WINDOW.as_secs();
            *id == self.id || (self.is_unkeyed_retry && is_candidate)
        });
        found.map(|(id, _)| id)
    }
}

fn hash(bytes: &[u8]) -> u64 {
    let digest = Sha256::digest(bytes);
    u64::from_be_bytes(std::array::from_fn(|index| digest[index]))
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderValue;
    use pomona_common::BatchDialect;

    use super::super::samples::{job, owner};
    use super::*;

    type Header = (&'static str, &'static str);

    const FIRST: Header = (RETRY_COUNT_HEADER, "0");
    const RETRY: Header = (RETRY_COUNT_HEADER, "1");
    const KEY: Header = ("idempotency-key", "night-1");

    /// Whether the second attempt, after a change, finds the job of the first.
    fn is_repeat(first: Header, second: Header, change: fn(&mut BatchBook, &mut JobSpec, &mut u8)) -> bool {
        let attempt = |(name, value): Header, spec: &JobSpec, input: u8, random: u64| {
            let mut headers = HeaderMap::new();
            headers.insert(name, HeaderValue::from_static(value));
            Attempt::new(&headers, spec, BlobDigest([input; 32]), random)
        };
        let record = job(BatchDialect::Anthropic);
        let (mut book, mut spec, mut input) = (BatchBook::default(), record.spec.clone(), 0);
        book.jobs.insert(attempt(first, &spec, input, 1).id, record);
        change(&mut book, &mut spec, &mut input);
        attempt(second, &spec, input, 2).created(&book, &spec).is_some()
    }

    fn delay(spec: &mut JobSpec, seconds: u64) {
        spec.created_s += seconds;
        spec.expires_s += seconds;
    }

    #[test]
    fn sdk_retry_finds_only_the_recent_identical_job() {
        assert!(is_repeat(FIRST, RETRY, |_, spec, _| delay(spec, 600)));
        assert!(!is_repeat(FIRST, FIRST, |_, _, _| {}));
        assert!(!is_repeat(FIRST, RETRY, |_, spec, _| delay(spec, 7200)));
        assert!(!is_repeat(FIRST, RETRY, |_, _, input| *input = 1));
        assert!(!is_repeat(FIRST, RETRY, |_, spec, _| spec.owner = owner(2)));
        assert!(!is_repeat(FIRST, RETRY, |book, _, _| {
            book.jobs.values_mut().next().unwrap().times.cancelling_s = Some(1);
        }));
    }

    #[test]
    fn idempotency_key_finds_its_job_at_any_time() {
        assert!(is_repeat(KEY, KEY, |_, spec, _| delay(spec, 86_400)));
        assert!(!is_repeat(KEY, (KEY.0, "night-2"), |_, _, _| {}));
        assert!(!is_repeat(KEY, KEY, |_, _, input| *input = 1));
        assert!(!is_repeat(KEY, KEY, |_, spec, _| spec.owner = owner(2)));
    }
}
