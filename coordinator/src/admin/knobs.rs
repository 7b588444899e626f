//! The knobs that the cluster agrees on.

use std::collections::BTreeMap;

use axum::Router;
use axum::body::Bytes;
use axum::routing::get;
use pomona_clocks::wall_s;
use pomona_common::KnobSet;
use pomona_decide::knob_sets::forbidden;
use pomona_decide::{ClusterState, Command, Revision};
use serde::Deserialize;
use serde_json::json;

use super::versioned::{base_set, history, reject_problems};
use super::{Admin, AdminCaller, AdminError, Answer, Json, bad_request, conflict, current, parsed, write};

pub(super) fn routes() -> Router<Admin> {
    Router::new().route("/admin/v1/knobs", get(show).patch(change))
}

async fn show(admin: AdminCaller) -> Answer {
    let state = current(&admin).await?;
    let body = json!({
        "agreed": state.knobs.current().is_some(), "knobs": state.knobs.in_force(), "history": history(&state.knobs),
    });
    Ok(Json(body))
}

/// Knobs to set by name, such as `batch.window_ms`, or an earlier version to restore.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct Change {
    set: BTreeMap<String, u32>,
    to_version: Option<u64>,
    /// Refuses the change unless this version is in force.
    parent: Option<u64>,
    by: String,
    /// Makes the change although a gate forbids it.
    force: bool,
}

async fn change(admin: AdminCaller, body: Bytes) -> Answer {
    let change: Change = parsed(&body)?;
    let state = current(&admin).await?;
    let before = before(&admin, &state);
    let mut set = match change.to_version {
        None => in_force(&admin, &state)?,
        version => base_set(&state.knobs, version)?,
    };
    if change
        .parent
        .is_some_and(|parent| parent != state.knobs.next() - 1)
    {
        return Err(conflict("the knobs were changed meanwhile"));
    }
    for (name, value) in &change.set {
        set.set(name, *value).map_err(bad_request)?;
    }
    reject_problems(&set.problems())?;
    let mut by = if change.by.is_empty() {
        admin.by.clone()
    } else {
        change.by
    };
    if let Some(why) = before.iter().find_map(|before| forbidden(&state, before, &set)) {
        if !change.force {
            return Err(conflict(why));
        }
        // At the beginning, because long names are truncated.
        by = format!("forced while a gate had tripped: {by}");
    }
    set.version = state.knobs.next();
    let at_s = wall_s();
    write(&admin, Command::SetKnobs(Revision { set, by, at_s })).await
}

/// The one set that a change starts from. The first set replaces the nodes' configured knobs, so it starts from these.
pub(super) fn in_force(admin: &Admin, state: &ClusterState) -> Result<KnobSet, AdminError> {
    match before(admin, state).as_slice() {
        [one] => Ok(one.clone()),
        _ => Err(conflict(
            "nodes were configured with different knobs, which this would replace: begin with those that programs come with, `pomona knobs rollback 0`",
        )),
    }
}

/// Knobs in force before a change: the agreed set, or else those that nodes report from their configuration.
fn before(admin: &Admin, state: &ClusterState) -> Vec<KnobSet> {
    if let Some(agreed) = state.knobs.current() {
        return vec![agreed.clone()];
    }
    let mut before: Vec<KnobSet> = Vec::new();
    let nodes = admin.backend.sessions.all().into_values();
    for configured in nodes.filter_map(|connected| connected.configured()) {
        // Configured knobs were not agreed on, so their version means nothing.
        let configured = KnobSet {
            version: 0,
            ..configured
        };
        if !before.contains(&configured) {
            before.push(configured);
        }
    }
    if before.is_empty() {
        before.push(KnobSet::default());
    }
    before
}
