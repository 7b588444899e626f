//! Commands on placement policies and the plan.

use std::collections::BTreeSet;

use pomona_common::policy::plan::NodeTarget;
use pomona_common::{ModelName, NodeId, limits};

use super::stops;
use crate::records::placement::{Availability, Keep, ModelPolicy, PlanMoves, PlanStep};
use crate::records::reply::Reply;
use crate::state::ClusterState;

/// Plans whose moves are remembered.
const REMEMBERED_PLANS: usize = 16;
/// Longest time to live, in seconds: a year.
const TTL_MAX_S: u64 = 365 * 24 * 3600;

pub(super) fn set_policy(state: &mut ClusterState, model: &ModelName, policy: &ModelPolicy) -> Reply {
    if !state.catalogue.contains_key(model) {
        return Reply::Refused(format!("`{model}` is not in the catalogue: `pomona models` lists what is"));
    }
    if let Some(unknown) = policy.pins.iter().find(|pin| !state.nodes.contains_key(pin)) {
        return Reply::Refused(format!("no node {unknown}"));
    }
    if policy.pins.len() > limits::NODES {
        return Reply::Refused(format!("more than {} pins", limits::NODES));
    }
    if matches!(policy.keep, Keep::Ttl(ttl_s) if ttl_s == 0 || ttl_s > TTL_MAX_S) {
        return Reply::Refused("a time to live must be between 1 second and 1 year".into());
    }
    let before = state.placement.policy(model);
    if before == *policy {
        return Reply::Unchanged;
    }
    state.placement.policies.insert(model.clone(), policy.clone());
    Reply::Done
}

pub(super) fn set_availability(state: &mut ClusterState, node: NodeId, availability: Availability) -> Reply {
    if !state.nodes.contains_key(&node) {
        return Reply::Refused(format!("no node {node}"));
    }
    if state.placement.availability(node) == availability {
        return Reply::Unchanged;
    }
    match availability {
        Availability::Open => state.placement.availability.remove(&node),
        other => state.placement.availability.insert(node, other),
    };
    Reply::Done
}

pub(super) fn use_models(state: &mut ClusterState, models: &[ModelName], now_s: u64) -> Reply {
    let mut changed = false;
    for model in models {
        if !state.catalogue.contains_key(model) {
            continue;
        }
        changed |= stops::end_outlasted(state, model, now_s);
        let used_s = state.placement.used_s.entry(model.clone()).or_default();
        changed |= *used_s < now_s;
        *used_s = now_s.max(*used_s);
    }
    if changed { Reply::Done } else { Reply::Unchanged }
}

pub(super) fn cap_uses(state: &mut ClusterState, now_s: u64) -> Reply {
    if !state.placement.has_use_after(now_s) {
        return Reply::Unchanged;
    }

    for used_s in state.placement.used_s.values_mut() {
        *used_s = now_s.min(*used_s);
    }
    Reply::Done
}

/// Makes a step the target, without its moves for nodes that were revoked meanwhile.
pub(super) fn advance(state: &mut ClusterState, step: &PlanStep, now_s: u64) -> Reply {
    if step.parent != state.plan.id {
        return Reply::Refused(format!(
            "this step starts from plan {}, and plan {} is in force",
            step.parent, state.plan.id
        ));
    }
    let ClusterState { nodes, plan, .. } = state;
    plan.parent = Some(plan.id);
    plan.id += 1;
    let touched: BTreeSet<NodeId> =
        step.moves.iter().map(|one| one.node).chain(step.welcome.iter().copied()).collect();
    for id in touched.into_iter().filter(|id| nodes.contains_key(id)) {
        let target: &mut NodeTarget = plan.nodes.entry(id).or_default();
        target.generation += 1;
        for one in step.moves.iter().filter(|one| one.node == id) {
            if one.load {
                target.models.insert(one.model.clone(), one.reason.clone());
            } else {
                target.models.remove(&one.model);
            }
        }
    }
    let history = &mut state.placement.history;
    history.push_back(PlanMoves { plan: plan.id, at_s: now_s, moves: step.moves.clone() });
    while history.len() > REMEMBERED_PLANS {
        history.pop_front();
    }
    Reply::Done
}

/// Forgets what concerns a node that is gone.
pub(super) fn forget_node(state: &mut ClusterState, node: NodeId) {
    state.placement.availability.remove(&node);
    stops::forget_node(state, node);
    for policy in state.placement.policies.values_mut() {
        policy.pins.remove(&node);
    }
}

/// Forgets what concerns a model that is gone.
pub(super) fn forget_model(state: &mut ClusterState, model: &ModelName) {
    state.placement.policies.remove(model);
    state.placement.used_s.remove(model);
    state.stops.remove(model);
}
