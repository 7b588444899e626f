//! The knobs that the cluster agrees on.

use pomona_admin::Changed;
use pomona_admin::knobs::{self as api, KnobChange, Knobs};
use pomona_common::KnobSet;
use pomona_decide::knob_sets::{ConfiguredKnobs, distinct_sets, forbidden};
use pomona_decide::{ClusterState, Command};

use super::versioned::{base_set, history, next_revision, reject_problems};
use super::{Admin, AdminCaller, AdminError, Routes, bad_request, conflict, current, write};

pub(super) fn routes() -> Routes {
    Routes::new().add(&api::SHOW, show).add(&api::CHANGE, change)
}

async fn show(admin: AdminCaller, []: [String; 0], (): ()) -> Result<Knobs, AdminError> {
    let state = current(&admin).await?;
    Ok(Knobs {
        agreed: state.knobs.current().is_some(),
        knobs: state.knobs.in_force(),
        history: history(&state.knobs),
    })
}

async fn change(admin: AdminCaller, []: [String; 0], change: KnobChange) -> Result<Changed, AdminError> {
    let state = current(&admin).await?;
    let before = before(&admin, &state);
    let mut set = match change.to_version {
        None => in_force(&admin, &state)?,
        version => base_set(&state.knobs, version)?,
    };
    if change.parent.is_some_and(|parent| parent != state.knobs.next() - 1) {
        return Err(conflict("the knobs were changed meanwhile: see `pomona knobs show`, and try again"));
    }
    for (name, value) in &change.set {
        set.set(name, *value).map_err(bad_request)?;
    }
    reject_problems(&set.problems())?;
    let mut revision = next_revision(&admin, &state, set, change.by);
    let objection = before.iter().find_map(|before| forbidden(&state, before, &revision.set));
    if let Some(why) = objection {
        if !change.force {
            return Err(conflict(why));
        }
        // At the beginning, because long names are truncated.
        revision.by.insert_str(0, "forced while a gate had tripped: ");
    }
    write(&admin, Command::SetKnobs(revision)).await
}

/// The one set that a change starts from. The first set replaces the nodes' configured knobs, so it starts from these.
pub(super) fn in_force(admin: &Admin, state: &ClusterState) -> Result<KnobSet, AdminError> {
    match before(admin, state).as_slice() {
        [one] => Ok(one.clone()),
        _ => Err(conflict(
            "nodes were configured with different knobs, which this would replace: start from the built-in defaults with `pomona knobs rollback 0`",
        )),
    }
}

/// Knobs in force before a change: the agreed set, or else those that nodes report from their configuration.
fn before(admin: &Admin, state: &ClusterState) -> Vec<KnobSet> {
    if let Some(agreed) = state.knobs.current() {
        return vec![agreed.clone()];
    }

    let nodes = admin.backend.sessions.all().into_values();
    let configured = nodes.filter_map(|connected| {
        // Configured knobs were not agreed on, so their version means nothing.
        let set = KnobSet { version: 0, ..connected.snapshot().configured.clone()? };
        Some(ConfiguredKnobs { set, protocol: connected.session.version() })
    });
    distinct_sets(&Vec::from_iter(configured))
}
