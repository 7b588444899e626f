//! A node's part of the cluster's state, without what the node must not learn.

use std::collections::BTreeSet;
use std::sync::Arc;

use pomona_common::protocol::instructions::{Agreed, Instructions};
use pomona_common::{ModelName, NodeId, Pools};

use crate::records::placement::{Keep, ModelPolicy};
use crate::state::ClusterState;

/// Whether a node belongs to the team. A node that is not known here yet could be rented.
pub fn is_of_team(state: &ClusterState, node: NodeId) -> bool {
    state.nodes.contains_key(&node) && !state.is_rented(node)
}

/// Whether a node may learn anything of a model, or of its next version.
pub fn may_know(state: &ClusterState, node: NodeId, model: &ModelName) -> bool {
    let updated = model.next_version_of();
    state.reaches(updated.as_ref().unwrap_or(model), &Pools::default(), node)
}

/// Whether `asker` may connect to `holder` for weights and KV. A node sends any model to a peer that it admits, so
/// while a model is private, rented nodes get the team's through the relay, which checks each name.
pub fn may_dial(state: &ClusterState, asker: NodeId, holder: NodeId) -> bool {
    state.clouds.private.is_empty() || !state.is_rented(asker) || state.is_rented(holder)
}

/// The instructions for a node whose machine has this chip.
pub fn instructions(state: &ClusterState, node: NodeId, chip: &str, now_s: u64) -> Instructions {
    let is_known = |model: &ModelName| may_know(state, node, model);
    let models_with = |holds: &dyn Fn(&ModelPolicy) -> bool| -> BTreeSet<ModelName> {
        let policies = state.placement.policies.iter();
        policies
            .filter(|(model, policy)| holds(policy) && is_known(model))
            .map(|(model, _)| model.clone())
            .collect()
    };

    let mut target = state.plan.nodes.get(&node).cloned();
    if let Some(target) = &mut target {
        target.generation = state.position(target.generation);
        target.models.retain(|model, _| is_known(model));
        if !is_of_team(state, node) {
            // Reasons of placement name other nodes and their models.
            target.models.values_mut().for_each(String::clear);
        }
    }

    Instructions {
        target,
        catalogue: Arc::new(
            state.catalogue.values().filter(|model| is_known(&model.name)).cloned().collect(),
        ),
        lease_ends_s: state.leases.of_nodes.get(&node).map(|lease| lease.ends_s),
        members: state.nodes.keys().copied().filter(|peer| may_dial(state, *peer, node)).collect(),
        coordinators: state.coordinator_addresses(),
        shedding: state.shedding(node),
        is_draining: state.availability(node, now_s).is_draining(),
        power_budget: state.comfort(node, chip),
        kept: Some(models_with(&|policy| policy.keeps_on(node))),
        timed: models_with(&|policy| matches!(policy.keep, Keep::Ttl(_))),
        agreed: agreed(state, is_known),
    }
}

fn agreed(state: &ClusterState, is_known: impl Fn(&ModelName) -> bool) -> Agreed {
    let mut agreed = Agreed {
        knobs: state.knobs.current().cloned(),
        fallbacks: state.fallbacks.current().cloned(),
        slos: state.slos.current().cloned(),
        aliases: state.aliases.current().cloned(),
        sampling: state.sampling.current().cloned(),
        truncation: state.truncation.current().cloned(),
    };
    if let Some(aliases) = &mut agreed.aliases {
        aliases.models.retain(|_, model| is_known(model));
    }
    if let Some(sampling) = &mut agreed.sampling {
        sampling.models.retain(|model, _| is_known(model));
        sampling.efforts.retain(|model, _| is_known(model));
    }
    if let Some(truncation) = &mut agreed.truncation {
        truncation.models.retain(is_known);
    }
    agreed
}
