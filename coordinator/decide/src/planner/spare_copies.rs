//! Finds the copies that a node can delete without loss.
//!
//! Two nodes may prune at once, through different coordinators. So each deletion is first claimed in the audit log,
//! which Raft orders, and does not count on a node with an earlier claim. The last claimant then finds no other holder.

use std::collections::BTreeSet;

use pomona_common::{ModelName, ModelRecord, NodeId, limits};

use crate::planner::inventory::{Inventory, NodeInventory};
use crate::planner::last_copies::is_departing;
use crate::planner::own_copies::policy_allows_copy;
use crate::planner::rejection::Rejected;
use crate::records::audit::AuditEntry;
use crate::state::ClusterState;

/// The action of a claim's audit record. Its subject is the model, and its detail is [`claim_detail`].
pub const PRUNE_ACTION: &str = "model.prune";
/// Time for which a claim counts, in seconds: far longer than a deletion takes to be reported, or clocks differ.
const CLAIM_TTL_S: u64 = 300;

/// Why a node keeps its copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kept {
    /// The node is not connected, or does not store the model.
    Unknown,
    Adopted,
    Loaded,
    Pinned,
    Planned,
    LastCopy,
    /// The audit log has dropped entries that may have been claims.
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

/// The id comes first, because details are shortened and names change.
pub fn claim_detail(state: &ClusterState, node: NodeId) -> String {
    format!("{node} ({})", state.node_name(node))
}

/// Number of the node's latest claim of a model in the audit log.
pub fn latest_claim(state: &ClusterState, node: NodeId, model: &ModelName) -> Option<u64> {
    let mut entries = state.audit.latest.iter().rev();
    let found = entries.find(|entry| is_claim(entry, node, model));
    found.map(|entry| entry.number)
}

/// The other nodes that keep a model if `node` deletes it. Claims count if their number is below `claim`.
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

/// Whether a node has a sound copy of a model, may keep it, serves the team, and stays in the cluster.
fn is_reliable_holder(
    state: &ClusterState,
    id: NodeId,
    node: &NodeInventory,
    model: &ModelRecord,
    now_s: u64,
) -> bool {
    let is_barred =
        matches!(policy_allows_copy(state, id, &model.name), Err(Rejected::Private | Rejected::Unapproved));
    node.stored.iter().any(|own| own.is_same_version(model))
        // Its files may be damaged.
        && !node.failed.contains(&model.name)
        && !node.report_age.is_late()
        && !is_barred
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
