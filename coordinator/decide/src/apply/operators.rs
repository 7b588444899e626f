//! Commands on operator grants, and the drain that a node may begin without one.

use pomona_common::{MachineRole, NodeId, TokenId};

use super::placement;
use crate::records::membership::Grant;
use crate::records::placement::Availability;
use crate::records::reply::Reply;
use crate::state::ClusterState;

/// Leaves room for the node's name in an audit record's author.
const MAX_NAME_CHARS: usize = 32;
pub(super) const NOT_FOR_RENTED: &str = "a rented Mac cannot hold an operator grant, because others control its hardware: choose a laptop or a rack machine";

/// Names go into URLs and audit records unquoted, so their alphabet is small.
pub(super) fn invalid_name(name: &str) -> Option<Reply> {
    let is_valid = name.len() <= MAX_NAME_CHARS
        && name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c));
    (!is_valid).then(|| {
        Reply::Refused(format!(
            "invalid operator name: use 1 to {MAX_NAME_CHARS} ASCII letters, digits, `.`, `_` or `-`, and begin with a letter or digit"
        ))
    })
}

pub(super) fn grant(state: &mut ClusterState, node: NodeId, name: &str, now_s: u64) -> Reply {
    let record = state.nodes.get(&node);
    match record.filter(|record| record.key.is_none() && record.role != MachineRole::Rented) {
        Some(record) if invalid_name(name).is_none() => Reply::Refused(format!(
            "{} needs no operator grant: it runs a coordinator, so every command works there",
            record.name
        )),
        _ => grant_any(state, node, name, now_s),
    }
}

/// As [`grant`], also for a node without a key.
pub(super) fn grant_any(state: &mut ClusterState, node: NodeId, name: &str, now_s: u64) -> Reply {
    if let Some(refusal) = invalid_name(name) {
        return refusal;
    }
    let Some(record) = state.nodes.get(&node) else {
        return Reply::Refused(format!("no node {node}"));
    };
    if record.role == MachineRole::Rented {
        return Reply::Refused(NOT_FOR_RENTED.into());
    }
    match state.operators.of_nodes.get(&node) {
        Some(grant) if grant.name == name => Reply::Unchanged,
        Some(Grant { name: holder, .. }) => Reply::Refused(format!(
            "{} belongs to operator {holder}: run `pomona operator revoke {holder} --node {node}` first",
            record.name
        )),
        None => {
            let grant = Grant { name: name.to_owned(), granted_s: now_s };
            state.operators.of_nodes.insert(node, grant);
            Reply::Done
        }
    }
}

/// Ends an operator's grant on one node, or all grants and unused tokens of that name.
pub(super) fn revoke(state: &mut ClusterState, name: &str, node: Option<NodeId>) -> Reply {
    let operators = &mut state.operators;
    let before = operators.of_nodes.len() + operators.of_tokens.len();
    operators.of_nodes.retain(|id, grant| grant.name != name || node.is_some_and(|node| node != *id));
    if node.is_none() {
        let tokens = &mut state.tokens;
        tokens.retain(|id, _| operators.of_tokens.get(id).is_none_or(|operator| operator != name));
        operators.of_tokens.retain(|_, operator| operator != name);
    }
    if operators.of_nodes.len() + operators.of_tokens.len() < before { Reply::Done } else { Reply::Unchanged }
}

/// Gives a token's grant to the node that used it. A member that joins again keeps its role and any earlier grant.
pub(super) fn redeem_token(state: &mut ClusterState, token: TokenId, node: NodeId, now_s: u64) {
    if let Some(name) = state.operators.of_tokens.remove(&token) {
        grant(state, node, &name, now_s);
    }
}

pub(super) fn forget_closed_tokens(state: &mut ClusterState) {
    let tokens = &state.tokens;
    state.operators.of_tokens.retain(|id, _| tokens.contains_key(id));
}

pub(super) fn forget_node(state: &mut ClusterState, node: NodeId) {
    state.operators.of_nodes.remove(&node);
    state.operators.own_drains.remove(&node);
}

/// Sets a node's availability for an operator. The node can then no longer undo a drain that it began.
pub(super) fn set_availability(state: &mut ClusterState, node: NodeId, availability: Availability) -> Reply {
    let reply = placement::set_availability(state, node, availability);
    if matches!(reply, Reply::Refused(_)) || state.operators.own_drains.remove(&node).is_none() {
        return reply;
    }
    Reply::Done
}

/// Begins a node's own drain, or with `None` ends it. An operator's cordon or drain outlasts both.
pub(super) fn set_own_drain(state: &mut ClusterState, node: NodeId, until_s: Option<u64>) -> Reply {
    let current = state.placement.availability(node);
    let before = state.operators.own_drains.get(&node).copied();
    let (target, before) = match (until_s, before) {
        (Some(until_s), Some(before)) => (Availability::Draining { until_s }, Some(before)),
        (Some(until_s), None) if !current.is_draining() => {
            (Availability::Draining { until_s }, Some(current))
        }
        (None, Some(before)) => (before, None),
        (None, None) if current == Availability::Open => return Reply::Unchanged,
        (_, None) => {
            let action = if current.is_draining() { "drained" } else { "cordoned" };
            return Reply::Refused(format!(
                "an operator {action} this node, and only an operator can change that: ask one to run `pomona node uncordon`"
            ));
        }
    };
    let reply = placement::set_availability(state, node, target);
    if !matches!(reply, Reply::Refused(_)) {
        match before {
            Some(before) => state.operators.own_drains.insert(node, before),
            None => state.operators.own_drains.remove(&node),
        };
    }
    reply
}
