//! Copies of the databases for a backup: the live files change while they are read.

use std::fs;

use axum::Router;
use axum::routing::post;
use serde_json::json;

use super::{Admin, AdminCaller, Answer, Json, bad_request};

pub(super) fn routes() -> Router<Admin> {
    Router::new().route("/admin/v1/backup", post(copy))
}

/// The caller deletes the copies.
async fn copy(admin: AdminCaller) -> Answer {
    let replica = admin.backend.replica.clone();
    let copied = tokio::task::spawn_blocking(move || {
        let folder = replica.folder().join("copy");
        let _ = fs::remove_dir_all(&folder);
        fs::create_dir(&folder).map_err(|error| error.to_string())?;
        replica.copy_to(&folder).map_err(|error| format!("{error:#}"))
    });
    copied.await.map_err(bad_request)?.map_err(bad_request)?;
    Ok(Json(json!({})))
}
