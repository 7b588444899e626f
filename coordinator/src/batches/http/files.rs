//! The handlers of `/v1/files`.

use axum::body::Body;
use axum::http::StatusCode;
use axum::response::Response;
use pomona_api::{fields, json_response};
use pomona_clocks::{latest_s, uncorrected_s, wall_s};
use pomona_common::{FileId, limits};
use pomona_decide::{BatchCommand, ClusterState, FileRecord, NewFile};
use serde_json::{Value, json};

use super::call::Call;
use super::error::Error;
use super::objects;
use super::paging::{Listing, PageRequest};
use super::upload::{self, SizeLimit};
use crate::random;

const FILE_LIMIT: SizeLimit =
    SizeLimit { bytes: limits::JOB_INPUT_BYTES, remedy: "split the file, and create a batch for each part" };

/// The time by which files have expired for their readers.
pub(super) fn expiry_now_s() -> u64 {
    uncorrected_s(wall_s(), limits::BATCH_RETENTION)
}

/// Finds a file of the caller by its public id.
pub(super) fn lookup(call: &Call, state: &ClusterState, text: &str) -> Result<(FileId, FileRecord), Error> {
    let found = FileId::from_public(text).and_then(|id| {
        let file = state.file_for(call.owner, id, expiry_now_s())?;
        objects::purpose_name(file.purpose).map(|_| (id, file.clone()))
    });
    found.ok_or_else(|| call.not_found("file", text))
}

fn render(call: &Call, id: FileId, file: &FileRecord) -> Value {
    let mut object = objects::file(id, file);
    call.service.blobs.copies(&[file.blob]).add_to(&mut object);
    object
}

pub(super) async fn create(call: &Call, body: Body) -> Result<Response, Error> {
    let announced = upload::announced_bytes(&call.headers)?;
    let least_bytes = announced.saturating_sub(limits::BATCH_FORM_BYTES as u64);
    FILE_LIMIT.check(least_bytes)?;
    let state = call.current().await?;
    if let Some(why) = state.batches.refuses_file(call.owner, least_bytes) {
        return Err(Error::refused(why));
    }
    let (_permit, mut writer) = call.begin_upload().await?;
    let form = upload::read_form(&call.headers, body, FILE_LIMIT, &mut writer).await?;
    let committed = call.service.blobs.commit(writer).await?;
    let id = FileId::from_bits(random().map_err(Error::internal)?);
    let file = NewFile {
        id,
        owner: call.owner,
        name: form.name,
        blob: committed.blob(),
        expires_after_s: form.expires_after_s,
        now_s: latest_s(),
    };
    call.propose(BatchCommand::AddFile(file)).await?;
    let (_, file) = lookup(call, &call.known(), &id.public())?;
    Ok(json_response(StatusCode::OK, &render(call, id, &file)))
}

pub(super) async fn list(call: &Call) -> Result<Response, Error> {
    let purpose = fields::text(&call.query, "purpose")?;
    let state = call.current().await?;
    let request = PageRequest::parse(&call.query, Listing::Files, |text| {
        // Time 0 admits a file that has expired since the last page.
        let file = FileId::from_public(text).and_then(|id| state.file_for(call.owner, id, 0));
        file.map(|file| file.number).or_else(|| call.deleted_number(text))
    })?;
    let files = state.files_for(call.owner, expiry_now_s()).into_iter();
    let files = files.filter(|(_, file)| {
        let name = objects::purpose_name(file.purpose);
        name.is_some_and(|name| purpose.as_deref().is_none_or(|wanted| wanted == name))
    });
    let files = files.map(|(id, file)| (file.number, (id, file))).collect();
    let page = request.page(files, |(id, file)| render(call, id, file));
    Ok(json_response(StatusCode::OK, &page))
}

pub(super) async fn retrieve(call: &Call, text: &str) -> Result<Response, Error> {
    let (id, file) = call.find(|state| lookup(call, state, text)).await?;
    Ok(json_response(StatusCode::OK, &render(call, id, &file)))
}

pub(super) async fn content(call: &Call, text: &str) -> Result<Response, Error> {
    let (_, file) = call.find(|state| lookup(call, state, text)).await?;
    call.download(&file, "application/octet-stream").await
}

/// A running job keeps its input until it ends.
pub(super) async fn delete(call: &Call, text: &str) -> Result<Response, Error> {
    let state = call.current().await?;
    let (id, file) = lookup(call, &state, text)?;
    call.propose(BatchCommand::DeleteFile(id)).await?;
    call.note_deleted(text, file.number);
    let deleted = json!({ "id": id.public(), "object": "file", "deleted": true });
    Ok(json_response(StatusCode::OK, &deleted))
}
