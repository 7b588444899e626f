//! Gathers the facts for the list of what a change of a model's name would lose.

mod rules;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use pomona_admin::access::Role;
use pomona_admin::batches;
use pomona_admin::losses::{self as api, Loss, NameChange};
use pomona_admin::models::RemovalScope;
use pomona_api::Backend;
use pomona_common::NodeId;
use pomona_decide::Command;
use pomona_decide::planner::perhaps_only_on;

use self::rules::Cluster;
pub(super) use self::rules::privacy_lost_with;
use super::last_copies::lost_with;
use super::membership::named;
use super::models::{copies, holders};
use super::readable_copies::{checked_inventory, readable_on};
use super::{AdminCaller, AdminError, Routes, bad_request, not_found};
use crate::batches::waiting;

pub(super) fn routes() -> Routes {
    Routes::new().add(&api::LIST, |admin, [change], ()| async move { list(&admin, &change).await })
}

async fn list(admin: &AdminCaller, change: &str) -> Result<Vec<Loss>, AdminError> {
    let change =
        serde_json::from_str(change).map_err(|error| bad_request(format!("invalid `change`: {error}")))?;
    let (backend, state) = (&admin.backend, admin.backend.replica.known());
    let is_operator = admin.origin.role(&state) >= Role::Operator;
    let contexts = state
        .catalogue
        .values()
        .filter_map(|model| Some((&model.name, backend.usable_context(model, None)?)));
    let cluster = Cluster {
        state: &state,
        jobs: &batches::list(&state, |job| waiting::progress(backend, &state, job)),
        usable_contexts: contexts.collect(),
    };
    let mut losses = match change {
        NameChange::Alias { alias, model } => {
            cluster.of_alias(&alias.parse().map_err(bad_request)?, model.as_ref())
        }
        // Another machine's model stays out of the catalogue if it would take a name.
        NameChange::Add { .. } if !is_operator => Vec::new(),
        NameChange::Add { model } => cluster.of_new_model(&model),
        NameChange::Replace { model } => cluster.of_replacement(&model, &copies(admin, &model)),
        NameChange::RemoveNode { node } => {
            let node = named(&state, &node).map_err(not_found)?;
            let inventory = checked_inventory(admin, node).await;
            let mut losses = Vec::new();
            for copy in perhaps_only_on(&state, &inventory, node).filter(|_| !inventory.contains_key(&node)) {
                let text =
                    format!("No connected Mac has {}, so this one may have its last copy.", copy.model);
                losses.push(Loss::new(api::LossKind::AbsentHolders, text));
                losses.extend(cluster.of_stranded(&copy.model));
            }
            for copy in lost_with(admin, &inventory, node) {
                let text = format!("The last copy of {} will be lost.", copy.model);
                losses.push(Loss::new(api::LossKind::Copies, text));
                losses.extend(cluster.of_stranded(&copy.model));
            }
            // A job of several models is named for each.
            let mut seen = BTreeSet::new();
            losses.retain(|loss| seen.insert(loss.text.clone()));
            losses
        }
        NameChange::Remove { model, scope, has_own_copy } => {
            let cleared: Option<BTreeSet<String>> = match scope {
                RemovalScope::All => None,
                RemovalScope::Nodes(nodes) => Some(
                    nodes
                        .iter()
                        .filter_map(|node| Some(state.node_name(named(&state, node).ok()?)))
                        .collect(),
                ),
            };
            let mut copies = copies(admin, &model);
            let is_kept = |id: &NodeId| {
                cleared.as_ref().is_some_and(|cleared| !cleared.contains(&state.node_name(*id)))
            };
            let keepers = BTreeSet::from_iter(holders(admin, &model).into_keys().filter(is_kept));
            let readable = readable_on(admin, keepers.clone(), &model).await;
            copies.unreadable.extend(keepers.difference(&readable).map(|id| state.node_name(*id)));
            let keeps_pools = backend.replica.too_new(&Command::RetireModel(model.clone())).is_none();
            let removal = rules::Removal { model: &model, cleared, has_own_copy, keeps_pools };
            cluster.of_removal(&removal, &copies)
        }
    };
    losses.retain(|loss| is_operator || !matches!(loss.kind, api::LossKind::Keys | api::LossKind::Jobs));
    losses.sort_by_key(|loss| loss.kind);
    Ok(losses)
}
