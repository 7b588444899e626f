//! Fallback lists: the ordered targets of each class.

use axum::Router;
use axum::body::Bytes;
use axum::routing::get;
use pomona_clocks::wall_s;
use pomona_common::{Class, Fallbacks};
use pomona_decide::{Command, Revision};
use serde_json::{Value, json};

use super::versioned::{Change, base_set, reject_problems};
use super::{Admin, AdminCaller, Answer, Json, bad_request, current, parsed, write};

pub(super) fn routes() -> Router<Admin> {
    Router::new().route("/admin/v1/fallback", get(show).patch(change))
}

fn lists(set: &Fallbacks) -> Value {
    let list = |class: Class| {
        let targets = set.class(class).0.iter();
        let targets: Vec<String> = targets.map(ToString::to_string).collect();
        (class.as_str().to_owned(), targets.into())
    };
    Value::Object(Class::ALL.into_iter().map(list).collect())
}

async fn show(admin: AdminCaller) -> Answer {
    let state = current(&admin).await?;
    let made = state.fallbacks.0.iter();
    let history: Vec<Value> = made
        .map(|made| {
            json!({
                "version": made.set.version, "by": made.by, "at_s": made.at_s, "lists": lists(&made.set),
            })
        })
        .collect();
    let now = state.fallbacks.in_force();
    let body = json!({ "version": now.version, "lists": lists(&now), "history": history });
    Ok(Json(body))
}

/// Sets lists by class, such as `"batch": "rack, rented, pause:20"`, or restores an earlier version.
async fn change(admin: AdminCaller, body: Bytes) -> Answer {
    let change: Change<String> = parsed(&body)?;
    let state = current(&admin).await?;
    let mut set = base_set(&state.fallbacks, change.to_version)?;
    for (class, list) in &change.set {
        let class: Class = class.parse().map_err(bad_request)?;
        match list.parse() {
            Ok(list) => set.set(class, list),
            Err(why) => return Err(bad_request(format!("{class}: {why}"))),
        }
    }
    reject_problems(&set.problems())?;
    set.version = state.fallbacks.next();
    let (by, at_s) = (change.by, wall_s());
    write(&admin, Command::SetFallbacks(Revision { set, by, at_s })).await
}
