//! Membership of the cluster: joins, names, revocation.

use pomona_common::policy::spending::IngressId;
use pomona_common::{KeyPrint, MachineRole, NodeId, REVOKED, TokenId, limits};

use super::{coordinators, dials, gates, keys, lease, offload, operators, placement, token_uses};
use crate::records::lease::{Lease, Phase};
use crate::records::names::{bad_name, printable};
use crate::records::reply::Reply;
use crate::state::{Admits, ClusterState, NodeRecord, RevokedNode};

pub(super) fn admit_node(state: &mut ClusterState, id: NodeId, name: &str, now_s: u64) -> Reply {
    if state.nodes.contains_key(&id) {
        return Reply::Unchanged;
    }
    admit(state, id, name, NodeRecord { approved: true, joined_s: now_s, ..NodeRecord::default() })
}

pub(super) fn readmit_node(
    state: &mut ClusterState,
    id: NodeId,
    name: &str,
    key: KeyPrint,
    role: MachineRole,
    now_s: u64,
) -> Reply {
    if state.nodes.contains_key(&id) {
        return Reply::Unchanged;
    }
    let record =
        NodeRecord { role, key: Some(key), approved: true, joined_s: now_s, ..NodeRecord::default() };
    admit(state, id, name, record)
}

/// The machine that shows a token.
pub(super) struct Applicant<'a> {
    pub(super) node: NodeId,
    pub(super) name: &'a str,
    pub(super) key: KeyPrint,
    pub(super) approved: bool,
}

pub(super) fn consume_token(
    state: &mut ClusterState,
    token: TokenId,
    applicant: &Applicant<'_>,
    now_s: u64,
) -> Reply {
    let Applicant { node, name, key, approved } = *applicant;
    let Some(record) = state.tokens.get(&token).cloned() else {
        return Reply::Refused("this token is not open: it was used, revoked, or made elsewhere".into());
    };
    if record.expires_s <= now_s {
        return Reply::Refused("this token has expired; make another with `pomona token create`".into());
    }
    if state.has_revoked(node, key) {
        return Reply::Refused(REVOKED.into());
    }
    if let Some(why) = lease::refuses(state, token, now_s) {
        return Reply::Refused(why.into());
    }
    // Its answer was lost, and it asks again.
    if record.used_by == Some((node, key)) || token_uses::has_admitted(state, token, node, key) {
        return Reply::Unchanged;
    }
    if record.used_by.is_some() {
        return Reply::Refused(token_uses::why_used_up(state, token));
    }
    let name = if record.name.is_empty() { name } else { &record.name };
    let reply = match record.admits {
        Admits::Node(role) => {
            let new = NodeRecord { role, key: Some(key), approved, joined_s: now_s, ..NodeRecord::default() };
            admit_member(state, node, name, new)
        }
        // Made with another token before: it keeps its number.
        Admits::Coordinator if state.coordinator_joined_as((node, key)).is_some() => Reply::Done,
        Admits::Coordinator => coordinators::admit(state, name, (node, key)),
    };
    if reply == Reply::Done {
        token_uses::take(state, token, node, key);
        lease::begin(state, token, node);
        dials::inherit(state, token, node);
        operators::redeem_token(state, token, node, now_s);
    }
    reply
}

/// A node that lost its certificate joins again under the id and key it has.
fn admit_member(state: &mut ClusterState, node: NodeId, name: &str, new: NodeRecord) -> Reply {
    match state.nodes.get(&node) {
        Some(known) if known.key == new.key => Reply::Done,
        Some(_) => Reply::Refused("a node with this id belongs to the cluster already".into()),
        None => admit(state, node, name, new),
    }
}

pub(super) fn approve_node(state: &mut ClusterState, id: NodeId) -> Reply {
    match state.nodes.get_mut(&id) {
        None => Reply::Refused(format!("no node {id}")),
        Some(record) if record.approved => Reply::Unchanged,
        Some(record) => {
            record.approved = true;
            Reply::Done
        }
    }
}

pub(super) fn doubt_node(state: &mut ClusterState, id: NodeId) -> Reply {
    let Some(record) = state.nodes.get_mut(&id) else {
        return Reply::Refused(format!("no node {id}"));
    };
    if !state.late.insert(id) {
        return Reply::Unchanged;
    }
    record.approved = false;
    Reply::Done
}

pub(super) fn trust_node(state: &mut ClusterState, id: NodeId) -> Reply {
    if !state.nodes.get(&id).is_some_and(|record| record.approved) {
        return Reply::Refused("this node awaits approval".into());
    }
    if state.late.remove(&id) { Reply::Done } else { Reply::Unchanged }
}

pub(super) fn revoke_node(state: &mut ClusterState, id: NodeId, now_s: u64) -> Reply {
    if state.revoked.contains_key(&id) {
        return Reply::Unchanged;
    }
    let Some(record) = state.nodes.remove(&id) else {
        return Reply::Refused(format!("no node {id}"));
    };
    state.late.remove(&id);
    let revoked = RevokedNode { name: record.name, key: record.key, revoked_s: now_s };
    state.revoked.insert(id, revoked);
    state.plan.nodes.remove(&id);
    state.leases.of_nodes.remove(&id);
    placement::forget_node(state, id);
    offload::forget_node(state, id);
    gates::forget_node(state, id);
    operators::forget_node(state, id);
    keys::forget_entry(state, IngressId::Node(id));
    // Tokens that it used would let it ask again, in vain: forget them.
    state.tokens.retain(|_, token| token.used_by.is_none_or(|(node, _)| node != id));
    token_uses::close_those_of(state, id);
    dials::forget_gone(state);
    Reply::Done
}

pub(super) fn rename_node(state: &mut ClusterState, id: NodeId, name: &str) -> Reply {
    if let Some(why) = bad_name(name) {
        return Reply::Refused(why);
    }
    let taken = state.nodes.iter().any(|(other, record)| *other != id && record.name == name);
    match state.nodes.get_mut(&id) {
        None => Reply::Refused(format!("no node {id}")),
        Some(_) if taken => Reply::Refused(format!("another node is called `{name}`")),
        Some(record) if record.name == name => Reply::Unchanged,
        Some(record) => {
            record.name = name.to_owned();
            Reply::Done
        }
    }
}

/// A rented machine has a lease, and its models lie where they can be taken away: it joins as one, and leaves as one.
pub(super) fn set_role(state: &mut ClusterState, id: NodeId, role: MachineRole) -> Reply {
    match state.nodes.get_mut(&id) {
        None => Reply::Refused(format!("no node {id}")),
        Some(record) if record.role == role => Reply::Unchanged,
        Some(record) if [record.role, role].contains(&MachineRole::Rented) => Reply::Refused(format!(
            "{} is {}, and a role cannot change to or from rented: revoke the node, and join it again as {role}",
            record.name, record.role
        )),
        Some(record) => {
            record.role = role;
            Reply::Done
        }
    }
}

fn admit(state: &mut ClusterState, id: NodeId, name: &str, record: NodeRecord) -> Reply {
    if state.revoked.contains_key(&id) {
        return Reply::Refused(REVOKED.into());
    }
    if state.revoked.len() >= limits::REVOKED_NODES {
        return Reply::Refused("the list of revoked nodes is full; create a new cluster".into());
    }
    if state.nodes.len() >= limits::NODES {
        return Reply::Refused(format!(
            "the cluster has reached its limit of {} nodes: revoke one with `pomona node revoke`",
            limits::NODES
        ));
    }
    let name = free_name(state, name);
    state.nodes.insert(id, NodeRecord { name, ..record });
    Reply::Done
}

/// The name, shortened to the limit, with a number when another node has it.
fn free_name(state: &ClusterState, name: &str) -> String {
    let plain = printable(name);
    let plain = if plain.is_empty() { "node".to_owned() } else { plain };
    let taken = |name: &str| state.nodes.values().any(|record| record.name == name);
    let numbered = (2..=limits::NODES + 1).map(|number| format!("{plain}-{number}"));
    std::iter::once(plain.clone()).chain(numbered).find(|name| !taken(name)).unwrap_or(plain)
}

/// The lease is over: the node is shut out, whatever it has done.
pub(super) fn end_lease(state: &mut ClusterState, node: NodeId, seen: Lease, now_s: u64) -> Reply {
    if state.leases.of_nodes.get(&node) != Some(&seen) || seen.phase(now_s) != Phase::Over {
        return Reply::Unchanged;
    }
    revoke_node(state, node, now_s)
}
