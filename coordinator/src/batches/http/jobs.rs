//! The handlers for existing jobs, in both dialects.

use axum::http::StatusCode;
use axum::response::Response;
use pomona_api::json_response;
use pomona_clocks::wall_s;
use pomona_common::BatchId;
use pomona_decide::{BatchCommand, ClusterState, FileRecord, JobRecord};
use serde_json::{Value, json};

use super::call::Call;
use super::error::Error;
use super::files::expiry_now_s;
use super::objects;
use super::paging::{Listing, PageRequest};
use super::repeats::RETRY_COUNT_HEADER;
use crate::batches::waiting;

/// Finds a job of the caller, in the dialect of the route, by its public id.
fn lookup<'a>(call: &Call, state: &'a ClusterState, text: &str) -> Result<(BatchId, &'a JobRecord), Error> {
    let id = BatchId::from_public(text, call.dialect);
    let found = id.and_then(|id| Some((id, state.job_for(call.owner, id)?)));
    let found = found.filter(|(_, job)| job.spec.dialect == call.dialect);
    found.ok_or_else(|| call.not_found("batch", text))
}

fn render(call: &Call, state: &ClusterState, id: BatchId, job: &JobRecord) -> Value {
    let progress = waiting::progress(&call.service.backend, state, job);
    // The SDKs join a path to their own base URL, which is right behind any proxy.
    let is_sdk = call.headers.contains_key(RETRY_COUNT_HEADER);
    let base_url = if is_sdk { "" } else { call.base_url.as_str() };
    let mut object =
        objects::job(id, job, base_url, objects::details(state, job, progress.waiting.as_deref()));
    call.service.blobs.copies_of_job(state, job).add_to(&mut object);
    if !job.status.has_ended() {
        object["pomona"]["eligible_nodes"] =
            serde_json::json!(waiting::eligible_nodes(&call.service.backend, state, job));
        object["pomona"]["speed_limit"] = json!(progress.speed_limit);
        object["pomona"]["estimated_end_at"] = json!(progress.estimated_end_s);
        object["pomona"]["end_warning"] = json!(progress.end_warning(state, job));
    }
    object
}

/// Responds with a job as it is in `state`.
pub(super) fn respond(call: &Call, state: &ClusterState, text: &str) -> Result<Response, Error> {
    let (id, job) = lookup(call, state, text)?;
    Ok(json_response(StatusCode::OK, &render(call, state, id, job)))
}

pub(super) async fn retrieve(call: &Call, text: &str) -> Result<Response, Error> {
    call.find(|state| respond(call, state, text)).await
}

pub(super) async fn list(call: &Call) -> Result<Response, Error> {
    let state = call.current().await?;
    let request = PageRequest::parse(&call.query, Listing::Jobs(call.dialect), |text| {
        let found = lookup(call, &state, text).ok();
        found.map(|(_, job)| job.number).or_else(|| call.deleted_number(text))
    })?;
    let jobs = state.jobs_for(call.owner).into_iter();
    let jobs = jobs.filter(|(_, job)| job.spec.dialect == call.dialect);
    let jobs = jobs.map(|(id, job)| (job.number, (id, job))).collect();
    let page = request.page(jobs, |(id, job)| render(call, &state, id, job));
    Ok(json_response(StatusCode::OK, &page))
}

pub(super) async fn cancel(call: &Call, text: &str) -> Result<Response, Error> {
    let state = call.current().await?;
    let (job, _) = lookup(call, &state, text)?;
    call.propose(BatchCommand::Cancel { job, now_s: wall_s() }).await?;
    respond(call, &call.known(), text)
}

pub(super) async fn delete(call: &Call, text: &str) -> Result<Response, Error> {
    let state = call.current().await?;
    let (id, job) = lookup(call, &state, text)?;
    call.propose(BatchCommand::DeleteJob(id)).await?;
    call.note_deleted(text, job.number);
    let deleted = json!({ "id": text, "message_batch_id": text, "type": "message_batch_deleted" });
    Ok(json_response(StatusCode::OK, &deleted))
}

pub(super) async fn results(call: &Call, text: &str) -> Result<Response, Error> {
    let file = call.find(|state| results_file(call, state, text)).await?;
    // Anthropic's SDKs for PHP and Ruby parse the lines only under this type.
    call.download(&file, "application/x-jsonl").await
}

fn results_file(call: &Call, state: &ClusterState, text: &str) -> Result<FileRecord, Error> {
    let (_, job) = lookup(call, state, text)?;
    if !job.status.has_ended() {
        return Err(Error::refused(
            "this batch has no results yet: wait until its `processing_status` is `ended`, or cancel it",
        ));
    }
    let file = job.output_file.and_then(|id| state.file_for(call.owner, id, expiry_now_s()));
    file.cloned().ok_or_else(|| match job.errors.first() {
        Some(error) => Error::not_found(format!("this batch failed, and has no results: {}", error.message)),
        None => Error::not_found("the results of this batch have expired"),
    })
}
