//! What this coordinator tells a node beside the replicated state.

use pomona_api::Backend;
use pomona_common::protocol::coordinator_facts::{CoordinatorFacts, RemovedCoordinators};
use pomona_common::{ModelName, NodeId};
use pomona_decide::{ClusterState, is_of_team, may_know};

use super::sent_state::SentState;
use crate::coordinators::peers::{Peers, is_removed};
use crate::endpoint::backend::CoordinatorBackend;
use crate::nodes::readiness::is_team_ready;
use crate::nodes::unpublished::{known_marks, not_public_on};

pub(super) fn for_node(
    state: &ClusterState,
    node: NodeId,
    sent: &SentState,
    backend: &CoordinatorBackend,
    peers: &Peers,
) -> CoordinatorFacts {
    let CoordinatorBackend { replica, sessions, .. } = backend;
    let (offer, is_of_team) = (sessions.offer(), is_of_team(state, node));
    let is_listed = |model: &ModelName| state.catalogue.contains_key(model) && may_know(state, node, model);
    let has_left = |number: &u64| sent.has_named_removal(*number) || is_removed(replica, *number);

    // Also with an empty catalogue, for which no settings are asked.
    sessions.review_settings(state);
    let not_public = not_public_on(state, sessions, node);
    let offered =
        state.catalogue.values().filter(|model| is_listed(&model.name) && !not_public.contains(&model.name));
    let settings = offered.filter_map(|model| {
        Some((model.name.clone(), (model.digests.clone(), sessions.settings_of(state, model)?)))
    });
    let contexts = offer.contexts.iter().filter(|(model, _)| is_listed(model));

    CoordinatorFacts {
        settings: settings.collect(),
        contexts: contexts.map(|(model, context)| (model.clone(), *context)).collect(),
        // Refusals name the team's models and machines.
        length_refusals: if is_of_team { backend.length_refusals() } else { Default::default() },
        needs_keys: state.is_rented(node)
            && !state.has_removed_coordinator(replica.number())
            && backend.access().is_required(),
        copies: sessions.with_orders(node, |book| book.may_run()).unwrap_or_default(),
        withheld: offer.withheld.iter().filter(|model| is_listed(model)).cloned().collect(),
        unpublished: known_marks(state, sessions, node),
        not_public,
        private_models: is_of_team.then(|| sent.private_models(state)),
        lacks_models: !is_team_ready(state, sessions),
        // A restored machine's node has no record of keys that were all revoked before the backup.
        has_keys: !state.keys.keys.is_empty() || backend.access().has_known_key(),
        removed: RemovedCoordinators {
            epoch: state.epoch,
            numbers: state.removed_coordinators().filter(has_left).collect(),
            ranges: state.skipped_coordinators.clone(),
        },
        quorum: peers.quorum(replica),
    }
}
