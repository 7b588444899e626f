//! Finds the models that only departing nodes store (*last copies*), and chooses nodes to copy them to.
//!
//! Saving a last copy needs only disk space, so the transfer is not part of the placement plan; the planner loads the
//! model on the destination afterwards if it fits. Every coordinator derives the same destinations from the nodes'
//! status reports, so no state is stored. A copy is not considered safe on a node that is disconnected, cannot read it, or
//! serves only its owner. A disconnected node's disk contents are unknown, so the models assigned to it are assumed to be stored
//! there.

use std::collections::BTreeMap;

use pomona_common::{MachineRole, ModelName, ModelRecord, NodeId};

use crate::planner::inventory::{Inventory, NodeInventory};
use crate::planner::rejection::{Rejected, rank};
use crate::planner::site::{Site, sites};
use crate::records::placement::ModelPolicy;
use crate::state::ClusterState;

/// Safety margin in seconds. Copying starts early enough to finish this long before a rented node begins to drain at
/// the end of its lease.
const LEASE_MARGIN_S: u64 = 3600;
/// Assumed speed of copying weights, in bytes per second: a quarter of the rate to which a busy node limits transfers.
const COPY_BYTES_PER_S: u64 = 10_000_000;
/// Maximum number of nodes that try to copy one model at a time. A further node is added only when all earlier attempts
/// have failed.
const MAX_DESTINATIONS: usize = 3;

/// A model that the cluster would lose with its departing nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LastCopy {
    pub model: ModelName,
    /// Size of the model's weights on disk.
    pub bytes: u64,
    /// The departing nodes that store the model.
    pub sources: Vec<NodeId>,
    /// The nodes that should copy the model. All but the last have failed, and are retrying.
    pub destinations: Vec<NodeId>,
    /// Why no transfer of the model is making progress; `None` if a transfer is under way.
    pub blocked: Option<String>,
    /// Whether the model could be saved if a node that serves only its owner were shared with other users. That node
    /// already stores the model, or has room for it.
    pub awaits_owner: bool,
}

/// Expected duration of copying this many bytes, in seconds.
pub fn copy_duration_s(bytes: u64) -> u64 {
    bytes.div_ceil(COPY_BYTES_PER_S)
}

/// The models that are stored only on nodes that are draining, or whose lease ends soon.
pub fn last_copies(state: &ClusterState, inventory: &Inventory, now_s: u64) -> Vec<LastCopy> {
    let mut copies = find(state, inventory, None, now_s);
    let absent = state.plan.nodes.keys().filter(|id| !inventory.contains_key(id));
    let departing = absent.filter(|id| is_departing(state, **id, planned(state, **id), now_s));
    copies.extend(only_planned_on(state, inventory, departing.copied()));

    let without_folder = inventory.iter().filter(|(_, node)| node.lacks_folder).map(|(id, _)| *id);
    for node in without_folder.filter(|id| is_departing(state, *id, std::iter::empty(), now_s)) {
        copies.extend(perhaps_only_on(state, inventory, node));
    }
    copies
}

/// The models that would be lost if `node` left now.
pub fn last_copies_on(
    state: &ClusterState,
    inventory: &Inventory,
    node: NodeId,
    now_s: u64,
) -> Vec<LastCopy> {
    match inventory.get(&node) {
        None => return only_planned_on(state, inventory, [node]),
        Some(own) if own.lacks_folder => return perhaps_only_on(state, inventory, node).collect(),
        Some(_) => {}
    }

    let mut copies = find(state, inventory, Some(node), now_s);
    copies.retain(|copy| copy.sources.contains(&node));
    copies
}

fn planned(state: &ClusterState, node: NodeId) -> impl Iterator<Item = &ModelRecord> {
    let target = state.plan.nodes.get(&node).into_iter();
    let names = target.flat_map(|target| target.models.keys());
    names.filter_map(|name| state.catalogue.get(name))
}

/// The models that are assigned to these disconnected nodes, and are not stored on any connected node that serves other
/// users.
fn only_planned_on(
    state: &ClusterState,
    inventory: &Inventory,
    nodes: impl IntoIterator<Item = NodeId>,
) -> Vec<LastCopy> {
    let mut copies = BTreeMap::new();
    for node in nodes {
        for model in planned(state, node)
            .filter(|model| !model.digests.is_adopted() && !is_stored_for_team(inventory, model))
        {
            let copy = copies.entry(&model.name).or_insert_with(|| LastCopy {
                model: model.name.clone(),
                bytes: model.disk_bytes(),
                sources: Vec::new(),
                destinations: Vec::new(),
                blocked: Some("its node is not connected".into()),
                awaits_owner: false,
            });
            copy.sources.push(node);
        }
    }
    copies.into_values().collect()
}

/// The models that may be on a disk which cannot be asked, as that of a stopped node: no node is known to have them.
pub fn perhaps_only_on<'a>(
    state: &'a ClusterState,
    inventory: &'a Inventory,
    node: NodeId,
) -> impl Iterator<Item = LastCopy> + 'a {
    let is_known = |model: &ModelRecord| {
        let can_read = |id: &NodeId| inventory.get(id).is_none_or(|other| other.can_read(&model.name));
        let storing =
            inventory.iter().filter(|(_, other)| other.stored.iter().any(|own| own.name == model.name));
        let planned = state.plan.nodes.keys().filter(|id| state.is_planned_on(&model.name, **id));
        storing.map(|(id, _)| id).chain(planned).any(can_read)
    };
    let unknown =
        state.catalogue.values().filter(move |model| !model.digests.is_adopted() && !is_known(model));

    unknown.map(move |model| LastCopy {
        model: model.name.clone(),
        bytes: model.disk_bytes(),
        sources: vec![node],
        destinations: Vec::new(),
        blocked: Some("its node lacks the folder of its models".into()),
        awaits_owner: false,
    })
}

fn is_stored_for_team(inventory: &Inventory, model: &ModelRecord) -> bool {
    inventory.values().any(|node| node.audience.is_team() && node.keeps(model))
}

/// Whether a node is draining, or its lease ends so soon that copying its models has to start now.
pub(super) fn is_departing<'a>(
    state: &ClusterState,
    id: NodeId,
    stored: impl Iterator<Item = &'a ModelRecord>,
    now_s: u64,
) -> bool {
    let lease_ends_soon = state.leases.of_nodes.get(&id).is_some_and(|lease| {
        let sizes = stored.map(|model| model.disk_bytes());
        let lead_s = copy_duration_s(sizes.fold(0, u64::saturating_add)) + LEASE_MARGIN_S;
        now_s.saturating_add(lead_s) >= lease.ends_s.saturating_sub(lease.drain_s)
    });
    lease_ends_soon || state.availability(id, now_s).is_draining()
}

/// Finds the last copies on connected nodes. The node `also` is treated as departing too.
fn find(state: &ClusterState, inventory: &Inventory, also: Option<NodeId>, now_s: u64) -> Vec<LastCopy> {
    let departs = |id: NodeId, node: &NodeInventory| {
        Some(id) == also || is_departing(state, id, node.stored.iter(), now_s)
    };
    if !inventory.iter().any(|(id, node)| departs(*id, node)) {
        return Vec::new();
    }
    let sites = sites(state, inventory, now_s);
    let (departing, remaining): (Vec<&Site<'_>>, Vec<&Site<'_>>) =
        sites.values().partition(|site| departs(site.id, site.node));
    let mut assigned = BTreeMap::new();
    let mut copies = Vec::new();
    // An external server, such as Ollama, manages its own weights.
    for model in state.catalogue.values().filter(|model| !model.digests.is_adopted()) {
        // `perhaps_only_on` has the models of a node without its folder.
        let holders = departing.iter().filter(|site| site.stores_same(model) && !site.node.lacks_folder);
        let sources: Vec<NodeId> = holders.clone().map(|site| site.id).collect();
        let is_offered = holders.clone().any(|site| site.node.audience.is_team());
        let mut keepers =
            remaining.iter().filter(|site| site.node.keeps(model) && !site.is_barred_from(model));
        // If the departing nodes did not share the model either, any remaining copy is as good as theirs.
        let is_safe = keepers.any(|site| site.node.audience.is_team() || !is_offered);
        if sources.is_empty() || is_safe {
            continue;
        }

        let (destinations, blocked) = if is_offered {
            choose(state, &remaining, model, &mut assigned)
        } else {
            (Vec::new(), Some(Rejected::Withheld.to_string()))
        };
        let could_keep = |site: &&Site<'_>| site.stores_same(model) || site.could_store(model, 0).is_ok();
        let mut declining = remaining.iter().filter(|site| !site.node.audience.is_team());
        copies.push(LastCopy {
            awaits_owner: is_offered && blocked.is_some() && declining.any(could_keep),
            model: model.name.clone(),
            bytes: model.disk_bytes(),
            sources,
            destinations,
            blocked,
        });
    }
    copies
}

/// Chooses the destination nodes for a model's last copy, and also returns the reason if no transfer can make progress.
/// `assigned` tracks how many bytes of other last copies each node has been given so far.
fn choose(
    state: &ClusterState,
    remaining: &[&Site<'_>],
    model: &ModelRecord,
    assigned: &mut BTreeMap<NodeId, u64>,
) -> (Vec<NodeId>, Option<String>) {
    let policy = state.placement.policy(&model.name);
    let mut candidates = Vec::new();
    let mut rejections = Vec::new();
    for &site in remaining {
        let queued = assigned.get(&site.id).copied().unwrap_or(0);
        match site.could_store(model, queued) {
            _ if !site.node.audience.is_team() => rejections.push((site, Rejected::Declines)),
            _ if !site.node.can_read(&model.name) => rejections.push((site, Rejected::NoFolder)),
            Ok(()) => candidates.push((Suitability::of(site, model, &policy, queued), site)),
            Err(rejected) => rejections.push((site, rejected)),
        }
    }
    if candidates.is_empty() {
        let why = match rejections.iter().max_by_key(|(_, rejected)| rank(rejected)) {
            Some((site, rejected)) => {
                format!("no other node can store it ({}: {rejected})", site.record.name)
            }
            None => "no node that stays is connected".to_owned(),
        };
        return (Vec::new(), Some(why));
    }
    // Keep the nodes whose transfer has failed, since they retry, and add the best remaining node.
    candidates.sort_by_key(|(suitability, _)| *suitability);
    let failed = candidates.iter().filter(|(suitability, _)| !suitability.has_not_failed).count();
    let count = (failed + 1).min(MAX_DESTINATIONS);
    let chosen: Vec<&Site<'_>> = candidates.into_iter().take(count).map(|(_, site)| site).collect();
    for site in chosen.iter().filter(|site| !site.holds.contains(&model.name)) {
        let bytes = assigned.entry(site.id).or_default();
        *bytes = bytes.saturating_add(model.disk_bytes());
    }
    let blocked = chosen.last().filter(|site| site.node.failed.contains(&model.name)).map(|site| {
        format!("the copy to {} failed and is retried; that node's log says why", site.record.name)
    });
    (chosen.iter().map(|site| site.id).collect(), blocked)
}

/// Sort key for the destinations of a last copy, compared field by field. The smallest is the best.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Suitability {
    /// Nodes whose transfer has failed or begun sort first, so that they stay destinations. Deselecting such a node
    /// would delete its partial download and erase the record of its failure.
    has_not_failed: bool,
    has_not_begun: bool,
    could_not_run: bool,
    is_laptop: bool,
    is_full: bool,
    role: MachineRole,
    /// Bytes of other models that this node already has to copy. Spreading them matters because a node copies one model
    /// at a time, and many rental leases may end at once.
    queued: u64,
    id: NodeId,
}

impl Suitability {
    fn of(site: &Site<'_>, model: &ModelRecord, policy: &ModelPolicy, queued: u64) -> Self {
        let role = site.record.role;
        let has_begun = site.holds.contains(&model.name) || site.node.has_begun_copy(&model.name);
        let could_run = site.could_ever_run(model) && policy.is_in_pool(role);
        Self {
            has_not_failed: !site.node.failed.contains(&model.name),
            has_not_begun: !has_begun,
            could_not_run: !could_run,
            is_laptop: role == MachineRole::Laptop,
            is_full: site.room().is_none_or(|room| room < site.need(model)),
            role,
            queued,
            id: site.id,
        }
    }
}
