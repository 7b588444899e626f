//! The knobs that the cluster agrees on.

use pomona_admin::Changed;
use pomona_admin::knobs::{self as api, KnobChange, Knobs};
use pomona_common::{KnobSet, NodeId};
use pomona_decide::knob_sets::{
    ConfiguredKnobs, KnobGroup, forbidden, group_by_knobs, sets_to_store, starting_set,
};
use pomona_decide::{ClusterState, Command, Revision};

use super::versioned::{base_set, history, next_revision, reject_problems};
use super::{Admin, AdminCaller, AdminError, Routes, bad_request, conflict, current, write};

pub(super) fn routes() -> Routes {
    Routes::new().add(&api::SHOW, show).add(&api::CHANGE, change)
}

async fn show(admin: AdminCaller, []: [String; 0], (): ()) -> Result<Knobs, AdminError> {
    let state = current(&admin).await?;
    let groups = in_force(&admin, &state, |_| true);
    let agreed = state.knobs.current().is_some();
    Ok(Knobs {
        agreed,
        knobs: starting_set(&groups, |_| false).unwrap_or_default(),
        configured: if agreed { Vec::new() } else { groups },
        history: history(&state.knobs),
    })
}

async fn change(admin: AdminCaller, []: [String; 0], change: KnobChange) -> Result<Changed, AdminError> {
    let state = current(&admin).await?;
    let before = in_force(&admin, &state, |_| true);
    let mut set = match change.to_version {
        None => starting_set(&before, |name| change.set.contains_key(name)).map_err(conflict)?,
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
    let objection = before.iter().find_map(|before| forbidden(&state, &before.knobs, &revision.set));
    if let Some(why) = objection {
        if !change.force {
            return Err(conflict(why));
        }
        // At the beginning, because long names are truncated.
        revision.by.insert_str(0, "forced while a gate had tripped: ");
    }

    if state.knobs.current().is_none() {
        for KnobGroup { nodes, knobs } in sets_to_store(&before, &revision.set) {
            let set = KnobSet { version: revision.set.version, ..knobs.clone() };
            let by = format!("the configuration of {}", nodes.join(", "));
            write(&admin, Command::SetKnobs(Revision { set, by, at_s: revision.at_s })).await?;
            revision.set.version += 1;
        }
    }
    write(&admin, Command::SetKnobs(revision)).await
}

/// The knobs in force on some nodes: the agreed set, or else those that they report from their configuration.
pub(super) fn in_force(
    admin: &Admin,
    state: &ClusterState,
    counts: impl Fn(&NodeId) -> bool,
) -> Vec<KnobGroup> {
    if let Some(agreed) = state.knobs.current() {
        return vec![KnobGroup { nodes: Vec::new(), knobs: agreed.clone() }];
    }

    let nodes = admin.backend.sessions.all().into_iter().filter(|(id, _)| counts(id));
    let configured = nodes.filter_map(|(id, connected)| {
        // Configured knobs were not agreed on, so their version means nothing.
        let snapshot = connected.snapshot();
        Some(ConfiguredKnobs {
            name: state.node_name(id),
            set: KnobSet { version: 0, ..snapshot.configured.clone()? },
        })
    });
    group_by_knobs(&configured.collect::<Vec<_>>())
}
