//! Records for the tests of these modules.

use std::collections::BTreeMap;

use pomona_common::{BatchDialect, BatchEndpoint, BatchOwner, KeyId};
use pomona_decide::{JobRecord, JobSpec, JobStatus, JobTimes, JobTotals};

pub(super) fn owner(key: u128) -> BatchOwner {
    BatchOwner::Key(KeyId::from_bits(key))
}

/// A running job of ten lines, of which three have succeeded and one has failed.
pub(super) fn job(dialect: BatchDialect) -> JobRecord {
    JobRecord {
        number: 1,
        spec: JobSpec {
            owner: owner(1),
            dialect,
            endpoint: BatchEndpoint::Messages,
            input_file: None,
            lines: 10,
            model: None,
            metadata: BTreeMap::new(),
            created_s: 60,
            expires_s: 60 + 86_400,
            output_expires_after_s: None,
        },
        status: JobStatus::InProgress,
        times: JobTimes { in_progress_s: Some(60), ..JobTimes::default() },
        input: None,
        segments: Vec::new(),
        sealed: 0,
        totals: JobTotals {
            succeeded: 3,
            failed: 1,
            prompt_tokens: 100,
            cached_tokens: 70,
            completion_tokens: 20,
            ..JobTotals::default()
        },
        output_file: None,
        error_file: None,
        errors: Vec::new(),
    }
}
