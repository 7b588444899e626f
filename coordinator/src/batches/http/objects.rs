//! Files and jobs as OpenAI's and Anthropic's SDKs read them.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use pomona_api::timestamp;
use pomona_common::{BatchDialect, BatchId, FileId};
use pomona_decide::{ClusterState, FilePurpose, FileRecord, JobRecord, JobStatus};
use serde_json::{Value, json};

use super::parameters::window_text;

const ESCAPED_IN_NAMES: &AsciiSet = &NON_ALPHANUMERIC.remove(b'.').remove(b'-').remove(b'_');

/// The name of a purpose, or `None` for files that `/v1/files` does not show.
pub(super) fn purpose_name(purpose: FilePurpose) -> Option<&'static str> {
    match purpose {
        FilePurpose::Batch => Some("batch"),
        FilePurpose::BatchOutput => Some("batch_output"),
        FilePurpose::MessageResults => None,
    }
}

pub(super) fn file(id: FileId, file: &FileRecord) -> Value {
    json!({
        "id": id.public(),
        "object": "file",
        "bytes": file.blob.bytes,
        "created_at": file.created_s,
        "expires_at": file.expires_s,
        "filename": file.name,
        "purpose": purpose_name(file.purpose),
        "status": "processed",
        "status_details": null,
    })
}

/// The `Content-Disposition` of a download, in which no name can end its parameter or be a path.
pub(super) fn disposition(name: &str) -> String {
    let name = utf8_percent_encode(name, ESCAPED_IN_NAMES).to_string();
    format!("attachment; filename=\"{name}\"; filename*=UTF-8''{name}")
}

/// A job in its dialect. `base_url` precedes the path of its results.
pub(super) fn job(id: BatchId, job: &JobRecord, base_url: &str, pomona: Value) -> Value {
    let mut object = match job.spec.dialect {
        BatchDialect::OpenAi => openai_batch(id, job),
        BatchDialect::Anthropic => message_batch(id, job, base_url),
    };
    object["pomona"] = pomona;
    object
}

/// The `pomona` field of a job.
pub(super) fn details(state: &ClusterState, job: &JobRecord, waiting: Option<&str>) -> Value {
    let totals = &job.totals;
    let machines = pomona_admin::batches::machines(state, job).into_iter();
    let machines = machines.map(|machine| json!({ "name": machine.name, "lines": machine.lines }));
    json!({
        "lines": { "total": job.spec.lines, "succeeded": totals.succeeded, "failed": totals.failed },
        "input_tokens": totals.prompt_tokens,
        "cached_tokens": totals.cached_tokens,
        "output_tokens": totals.completion_tokens,
        "joules": totals.joules,
        "own_joules": totals.own_joules,
        "metered_tokens": totals.metered_tokens,
        "machines": machines.collect::<Vec<_>>(),
        "waiting": waiting,
    })
}

fn openai_batch(id: BatchId, job: &JobRecord) -> Value {
    let (spec, totals) = (&job.spec, &job.totals);
    let errors = (!job.errors.is_empty()).then(|| json!({ "object": "list", "data": job.errors }));
    let (completed, failed) = openai_counts(job);
    let counts = json!({ "total": spec.lines, "completed": completed, "failed": failed });
    let usage = json!({
        "input_tokens": totals.prompt_tokens,
        "input_tokens_details": { "cached_tokens": totals.cached_tokens },
        "output_tokens": totals.completion_tokens,
        // The SDK requires it, but a job does not count them apart.
        "output_tokens_details": { "reasoning_tokens": 0 },
        "total_tokens": totals.prompt_tokens.saturating_add(totals.completion_tokens),
    });
    json!({
        "id": id.public(BatchDialect::OpenAi),
        "object": "batch",
        "endpoint": spec.endpoint.path(),
        "model": spec.model,
        "errors": errors,
        "input_file_id": spec.input_file.map(FileId::public),
        "completion_window": window_text(spec.expires_s.saturating_sub(spec.created_s)),
        "status": job.status.as_str(),
        "output_file_id": job.output_file.map(FileId::public),
        "error_file_id": job.error_file.map(FileId::public),
        "created_at": spec.created_s,
        "in_progress_at": job.times.in_progress_s,
        "expires_at": spec.expires_s,
        "finalizing_at": job.times.finalizing_s,
        "completed_at": job.ended_as(JobStatus::Completed),
        "failed_at": job.ended_as(JobStatus::Failed),
        "expired_at": job.ended_as(JobStatus::Expired),
        "cancelling_at": job.times.cancelling_s,
        "cancelled_at": job.ended_as(JobStatus::Cancelled),
        "request_counts": counts,
        "usage": usage,
        "metadata": (!spec.metadata.is_empty()).then_some(&spec.metadata),
    })
}

/// Completed and failed requests. Once the job has ended, they are the lines of its output and error file, without
/// the cancelled and expired ones.
fn openai_counts(job: &JobRecord) -> (u32, u32) {
    let totals = &job.totals;
    if !job.status.has_ended() {
        return (totals.succeeded, totals.failed);
    }
    let completed = job.output_file.map_or(0, |_| totals.succeeded);
    let lost = if job.status == JobStatus::Failed { job.remaining() } else { 0 };
    let failed = job.error_file.map_or(0, |_| totals.failed + lost);
    (completed, failed)
}

fn message_batch(id: BatchId, job: &JobRecord, base_url: &str) -> Value {
    let id = id.public(BatchDialect::Anthropic);
    let status = match job.status {
        status if status.has_ended() => "ended",
        JobStatus::Cancelling => "canceling",
        _ => "in_progress",
    };
    let results_url = format!("{base_url}/v1/messages/batches/{id}/results");
    json!({
        "id": id,
        "type": "message_batch",
        "processing_status": status,
        "request_counts": message_counts(job),
        "created_at": timestamp(job.spec.created_s),
        "expires_at": timestamp(job.spec.expires_s),
        "cancel_initiated_at": job.times.cancelling_s.map(timestamp),
        "ended_at": job.times.ended_s.map(timestamp),
        "archived_at": null,
        "results_url": job.status.has_ended().then_some(results_url),
    })
}

/// Anthropic counts every request as `processing` until the whole batch has ended.
fn message_counts(job: &JobRecord) -> Value {
    let (succeeded, failed, rest) = (job.totals.succeeded, job.totals.failed, job.remaining());
    let [processing, succeeded, errored, canceled, expired] = match job.status {
        JobStatus::InProgress | JobStatus::Finalizing | JobStatus::Cancelling => [job.spec.lines, 0, 0, 0, 0],
        JobStatus::Failed if job.output_file.is_none() => [0, 0, job.spec.lines, 0, 0],
        JobStatus::Completed | JobStatus::Failed => [0, succeeded, failed + rest, 0, 0],
        JobStatus::Cancelled => [0, succeeded, failed, rest, 0],
        JobStatus::Expired => [0, succeeded, failed, 0, rest],
    };
    json!({
        "processing": processing,
        "succeeded": succeeded,
        "errored": errored,
        "canceled": canceled,
        "expired": expired,
    })
}

#[cfg(test)]
mod tests {
    use pomona_decide::JobError;

    use super::super::samples;
    use super::*;

    fn render(record: &JobRecord) -> Value {
        let pomona = details(&ClusterState::default(), record, None);
        job(BatchId::from_bits(1), record, "http://mini", pomona)
    }

    fn with_status(dialect: BatchDialect, status: JobStatus) -> JobRecord {
        let mut record = samples::job(dialect);
        record.status = status;
        record.times.ended_s = status.has_ended().then_some(120);
        record.output_file = status.has_ended().then_some(FileId::from_bits(1));
        record
    }

    #[test]
    fn failed_openai_batch_names_its_lines_and_only_its_own_end() {
        let mut record = with_status(BatchDialect::OpenAi, JobStatus::Failed);
        record.errors.push(JobError {
            code: "invalid_json".into(),
            message: "not JSON".into(),
            param: None,
            line: Some(3),
        });
        let object = render(&record);
        for (pointer, expected) in [
            ("/status", json!("failed")),
            ("/completion_window", json!("24h")),
            ("/errors/data/0/line", json!(3)),
            ("/failed_at", json!(120)),
            ("/completed_at", json!(null)),
            ("/usage/input_tokens_details/cached_tokens", json!(70)),
            ("/usage/total_tokens", json!(120)),
            ("/pomona/joules", json!(null)),
        ] {
            assert_eq!(object.pointer(pointer), Some(&expected), "{pointer}");
        }
    }

    #[test]
    fn counts_of_an_ended_openai_batch_match_its_files_without_cancelled_and_expired_lines() {
        assert_eq!(openai_counts(&with_status(BatchDialect::OpenAi, JobStatus::Cancelling)), (3, 1));
        for (status, failed) in [(JobStatus::Cancelled, 1), (JobStatus::Expired, 1), (JobStatus::Failed, 7)] {
            let mut record = with_status(BatchDialect::OpenAi, status);
            record.error_file = Some(FileId::from_bits(2));
            assert_eq!(openai_counts(&record), (3, failed));
            (record.output_file, record.error_file) = (None, None);
            assert_eq!(openai_counts(&record), (0, 0));
        }
    }

    #[test]
    fn message_batch_counts_each_request_once_in_every_status() {
        for (status, name, field, count) in [
            (JobStatus::InProgress, "in_progress", "processing", 10),
            (JobStatus::Finalizing, "in_progress", "processing", 10),
            (JobStatus::Cancelling, "canceling", "processing", 10),
            (JobStatus::Cancelled, "ended", "canceled", 6),
            (JobStatus::Expired, "ended", "expired", 6),
            (JobStatus::Failed, "ended", "errored", 7),
        ] {
            let object = render(&with_status(BatchDialect::Anthropic, status));
            let counts = object["request_counts"].as_object().unwrap();
            assert_eq!(counts.values().filter_map(Value::as_u64).sum::<u64>(), 10);
            assert_eq!(counts[field], count, "{object}");
            assert_eq!(object["processing_status"], name);
            assert_eq!(object["created_at"], "1970-01-01T00:01:00Z");
            assert_eq!(object["results_url"].is_string(), name == "ended");
            assert_eq!(object["pomona"]["lines"]["succeeded"], 3);
        }
    }

    #[test]
    fn file_name_stays_text_in_its_header() {
        let name = "..%2Fa%22%3B%0D%0A%C3%A4.jsonl";
        let expected = format!("attachment; filename=\"{name}\"; filename*=UTF-8''{name}");
        assert_eq!(disposition("../a\";\r\nä.jsonl"), expected);
    }
}
