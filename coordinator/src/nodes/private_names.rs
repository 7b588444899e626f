//! Finds the private model whose name a new model would take.

use pomona_common::{Aliases, ModelName, ModelRecord};
use pomona_decide::ClusterState;

/// See [`pomona_api::former_model`].
pub(crate) fn former_model(state: &ClusterState, aliases: &Aliases, name: &str) -> Option<ModelName> {
    pomona_api::former_model(name, &models(state), aliases, &state.clouds.private)
}

/// See [`pomona_api::hidden_private_model`].
pub(crate) fn hidden_by(state: &ClusterState, new: &ModelName) -> Option<ModelName> {
    if state.catalogue.contains_key(new) || state.clouds.private.is_empty() {
        return None;
    }
    pomona_api::hidden_private_model(new, &models(state), &state.aliases.in_force(), &state.clouds.private)
}

fn models(state: &ClusterState) -> Vec<ModelRecord> {
    state.catalogue.values().cloned().collect()
}
