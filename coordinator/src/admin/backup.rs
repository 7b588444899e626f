//! Copies of the databases for a backup: the live files change while they are read.

use std::fs;

use axum::Router;
use axum::routing::post;
use serde_json::json;

use super::{Admin, Answer, Asked, Json, bad};

pub(super) fn routes() -> Router<Admin> {
    Router::new().route("/admin/v1/backup", post(copy))
}

/// The caller deletes the copies.
async fn copy(admin: Asked) -> Answer {
    let replica = admin.backend.replica.clone();
    let copied = tokio::task::spawn_blocking(move || {
        let folder = replica.folder().join("copy");
        let _ = fs::remove_dir_all(&folder);
        fs::create_dir(&folder).map_err(|error| error.to_string())?;
        replica.copy_to(&folder).map_err(|error| format!("{error:#}"))
    });
    copied.await.map_err(bad)?.map_err(bad)?;
    Ok(Json(json!({})))
}
