//! Makes the fine-tunes of a private model private too.

use std::collections::BTreeMap;

use pomona_common::{ModelName, ModelRecord, NodeId};
use pomona_decide::{AuditRecord, Audited, ClusterState, Command};

use crate::nodes::operators::is_operator;
use crate::nodes::sessions::Sessions;
use crate::nodes::snapshot::Snapshot;
use pomona_decide::is_of_team;

/// The fine-tunes of private models, each with its base, whose weights it contains.
pub(crate) fn fine_tunes(state: &ClusterState, sessions: &Sessions) -> Vec<(ModelName, ModelName)> {
    let nodes = sessions.all().into_iter().filter(|(node, _)| is_of_team(state, *node));
    nodes.flat_map(|(node, connected)| stored_fine_tunes(state, node, &connected.snapshot())).collect()
}

/// The fine-tunes that may contain a model's weights: they have its shape, and no connected node of the team names another base.
pub(crate) fn possible_fine_tunes(
    state: &ClusterState,
    sessions: &Sessions,
    model: &ModelName,
) -> Vec<ModelName> {
    let Some(base) = state.catalogue.get(model).filter(|base| !base.digests.has_adapter()) else {
        return Vec::new();
    };
    let nodes = sessions.all().into_iter().filter(|(node, _)| is_of_team(state, *node));
    let known =
        BTreeMap::from_iter(nodes.flat_map(|(_, connected)| connected.snapshot().store.bases.clone()));
    let may_contain = |tuned: &&ModelRecord| match known.get(&tuned.digests.weights) {
        Some(weights) => *weights == base.digests.weights,
        None => {
            tuned.digests.has_adapter()
                && !tuned.is_unrelated_to(base)
                && tuned.weight_bytes >= base.weight_bytes
        }
    };
    state.catalogue.values().filter(may_contain).map(|tuned| tuned.name.clone()).collect()
}

/// A version that the catalogue lacks counts only on an operator's machine, which may make it the catalogue's.
fn stored_fine_tunes(state: &ClusterState, node: NodeId, snapshot: &Snapshot) -> Vec<(ModelName, ModelName)> {
    let next = snapshot.store.versions.values().filter_map(|versions| Some(&versions.next.as_ref()?.record));
    let with_base = |record: &ModelRecord| {
        let base = private_model_with(state, snapshot.store.bases.get(&record.digests.weights)?)?;
        let counts = state.catalogue.get(&record.name)?.digests == record.digests || is_operator(state, node);
        (counts && *base != record.name).then(|| (record.name.clone(), base.clone()))
    };
    snapshot.stored.iter().chain(next).filter_map(with_base).collect()
}

fn private_model_with<'a>(state: &'a ClusterState, weights: &str) -> Option<&'a ModelName> {
    state.clouds.private.iter().find(|model| {
        let present = state.catalogue.get(*model).map(|record| &record.digests);
        let earlier = state.versions.get(*model).into_iter().flat_map(|history| &history.replaced);
        present.into_iter().chain(earlier).any(|digests| digests.weights == weights)
    })
}

/// The commands that make the fine-tunes of private models private.
pub(crate) fn due_marks(state: &ClusterState, sessions: &Sessions, now_s: u64) -> Vec<Command> {
    let open = fine_tunes(state, sessions).into_iter().filter(|(model, _)| !state.clouds.is_private(model));
    open.map(|(model, base)| {
        let record = AuditRecord {
            by: "leader".to_owned(),
            action: "model.private".to_owned(),
            subject: model.to_string(),
            detail: format!("a fine-tune of {base}"),
            at_s: now_s,
        };
        Command::Audited(Box::new(Audited { record, command: Command::SetPrivate { model, private: true } }))
    })
    .collect()
}
