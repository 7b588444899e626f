//! The service levels that the cluster agrees on.

use axum::Router;
use axum::body::Bytes;
use axum::routing::get;
use pomona_clocks::wall_s;
use pomona_decide::{Command, Revision};
use serde_json::json;

use super::versioned::{Change, base_set, history, reject_problems};
use super::{Admin, AdminCaller, Answer, Json, bad_request, current, parsed, write};

pub(super) fn routes() -> Router<Admin> {
    Router::new().route("/admin/v1/slo", get(show).patch(change))
}

async fn show(admin: AdminCaller) -> Answer {
    let state = current(&admin).await?;
    let body = json!({ "slos": state.slos.in_force(), "history": history(&state.slos) });
    Ok(Json(body))
}

/// Sets service levels by name, such as `interactive.ttft_ms`, or restores an earlier version.
async fn change(admin: AdminCaller, body: Bytes) -> Answer {
    let state = current(&admin).await?;
    let change: Change<u32> = parsed(&body)?;
    let mut set = base_set(&state.slos, change.to_version)?;
    for (name, value) in &change.set {
        set.set(name, *value).map_err(bad_request)?;
    }
    reject_problems(&set.problems())?;
    set.version = state.slos.next();
    let (by, at_s) = (change.by, wall_s());
    write(&admin, Command::SetSlos(Revision { set, by, at_s })).await
}
