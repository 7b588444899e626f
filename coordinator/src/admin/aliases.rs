//! Model aliases.

use axum::Router;
use axum::body::Bytes;
use axum::routing::get;
use pomona_clocks::wall_s;
use pomona_common::{AliasPattern, ModelName};
use pomona_decide::{Command, Revision};
use serde_json::json;

use super::versioned::{Change, base_set, history, reject_problems};
use super::{Admin, AdminCaller, Answer, Json, bad_request, current, parsed, write};

pub(super) fn routes() -> Router<Admin> {
    Router::new().route("/admin/v1/aliases", get(show).patch(change))
}

async fn show(admin: AdminCaller) -> Answer {
    let state = current(&admin).await?;
    let now = state.aliases.in_force();
    let body = json!({ "version": now.version, "aliases": now.models, "history": history(&state.aliases) });
    Ok(Json(body))
}

/// Sets models by alias, such as `"claude-*": "my-model"`, or removes aliases with null; or restores an earlier
/// version.
async fn change(admin: AdminCaller, body: Bytes) -> Answer {
    let state = current(&admin).await?;
    let change: Change<Option<ModelName>> = parsed(&body)?;
    let mut set = base_set(&state.aliases, change.to_version)?;
    for (pattern, model) in change.set {
        let pattern: AliasPattern = pattern.parse().map_err(bad_request)?;
        let Some(model) = model else {
            if set.models.remove(&pattern).is_none() {
                return Err(bad_request(format!(
                    "there is no alias `{pattern}`: see `pomona model alias`"
                )));
            }
            continue;
        };
        if !state.catalogue.contains_key(&model) {
            return Err(bad_request(format!(
                "no machine has `{model}`: see `pomona models`"
            )));
        }
        set.models.insert(pattern, model);
    }
    reject_problems(&set.problems())?;
    set.version = state.aliases.next();
    let (by, at_s) = (change.by, wall_s());
    write(&admin, Command::SetAliases(Revision { set, by, at_s })).await
}
