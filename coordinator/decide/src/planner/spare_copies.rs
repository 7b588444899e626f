//! Finds the stored models that a node can delete (prune) because other nodes keep a copy.
//!
//! Two nodes may prune at once, through different coordinators. So each node first writes a *claim*, its intent to
//! delete, to the audit log, which Raft orders. A node with an earlier claim does not count as keeping the model, so
//! the last node to claim finds no other copy and does not delete its own.

use std::collections::BTreeSet;

use pomona_common::{MachineRole, ModelName, ModelRecord, NodeId, limits};

use crate::planner::inventory::{Inventory, NodeInventory};
use crate::planner::last_copies::is_departing;
use crate::records::audit::AuditEntry;
use crate::state::ClusterState;

/// The audit action that records a claim, a node's intent to delete a model. The record's subject is the model, and its
/// detail is [`claim_detail`].
pub const PRUNE_ACTION: &str = "model.prune";
/// Seconds for which a claim to delete a model stays valid. The value far exceeds both clock skew and the time that a
/// node takes to report the deletion.
const CLAIM_TTL_S: u64 = 300;

/// Why a node may not delete its copy of a model.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kept {
    /// The node is not connected, or does not store the model.
    Unknown,
    Adopted,
    Loaded,
    Pinned,
    Planned,
    LastCopy,
    /// The audit log has dropped recent entries, which may have recorded other nodes' deletions.
    ClaimsLost,
}

impl Kept {
    pub fn reason(self) -> &'static str {
        match self {
            Self::Unknown => "the node does not report it",
            Self::Adopted => "an adopted server has its weights",
            Self::Loaded => "it is loaded",
            Self::Pinned => "it is pinned there",
            Self::Planned => "it is planned there",
            Self::LastCopy => "no other connected machine is sure to keep it for the team",
            Self::ClaimsLost => "the cluster had too many changes just now; prune again in five minutes",
        }
    }
}

/// The text that identifies the deleting node in an audit record. The id comes first, because long details are
/// truncated and names can change.
pub fn claim_detail(state: &ClusterState, node: NodeId) -> String {
    format!("{node} ({})", state.node_name(node))
}

/// The number of the audit entry in which the node last announced deleting a model.
pub fn latest_claim(state: &ClusterState, node: NodeId, model: &ModelName) -> Option<u64> {
    let mut entries = state.audit.latest.iter().rev();
    let found = entries.find(|entry| is_claim(entry, node, model));
    found.map(|entry| entry.number)
}

/// Checks that `node` may delete its copy of a model, and returns the other nodes that keep a copy. `claim` is the
/// number of this node's claim in the audit log; nodes with an earlier claim are not counted.
pub fn spare_copy(
    state: &ClusterState,
    inventory: &Inventory,
    (node, model): (NodeId, &ModelName),
    claim: u64,
    now_s: u64,
) -> Result<BTreeSet<NodeId>, Kept> {
    let own = inventory.get(&node).ok_or(Kept::Unknown)?;
    let record = own.stored.iter().find(|record| record.name == *model);
    let record = record.ok_or(Kept::Unknown)?;
    if record.digests.is_adopted() {
        return Err(Kept::Adopted);
    }
    if own.loaded.contains(model) {
        return Err(Kept::Loaded);
    }
    if state.placement.policy(model).pins.contains(&node) {
        return Err(Kept::Pinned);
    }
    if state.is_planned_on(model, node) {
        return Err(Kept::Planned);
    }
    let log = &state.audit.latest;
    if log.len() >= limits::AUDIT_KEPT && log.front().is_some_and(|oldest| is_recent(oldest, now_s)) {
        return Err(Kept::ClaimsLost);
    }
    let earlier = log.iter().filter(|entry| entry.number < claim && is_recent(entry, now_s));
    let mut holders = BTreeSet::new();
    for (&id, other) in inventory {
        if id != node
            && is_reliable_holder(state, id, other, record, now_s)
            && !earlier.clone().any(|entry| is_claim(entry, id, model))
        {
            holders.insert(id);
        }
    }
    if holders.is_empty() {
        return Err(Kept::LastCopy);
    }
    Ok(holders)
}

/// Whether a node is the team's own, has an intact copy of a model, shares it with others, and stays in the cluster.
fn is_reliable_holder(
    state: &ClusterState,
    id: NodeId,
    node: &NodeInventory,
    model: &ModelRecord,
    now_s: u64,
) -> bool {
    // A rented Mac deletes its models when its lease ends.
    let is_own =
        state.nodes.get(&id).is_some_and(|record| record.approved && record.role != MachineRole::Rented);
    node.keeps(model)
        // After a failed load, the node's files may be damaged.
        && !node.failed.contains(&model.name)
        && !node.report_age.is_late()
        && is_own
        && node.audience.is_team()
        && !is_departing(state, id, node.stored.iter(), now_s)
}

fn is_recent(entry: &AuditEntry, now_s: u64) -> bool {
    now_s < entry.record.at_s.saturating_add(CLAIM_TTL_S)
}

fn is_claim(entry: &AuditEntry, node: NodeId, model: &ModelName) -> bool {
    let record = &entry.record;
    record.action == PRUNE_ACTION
        && record.subject == model.as_str()
        && record.detail.starts_with(&format!("{node} "))
}
