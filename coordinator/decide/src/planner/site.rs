//! A connected node during planning.

mod admission;
mod contexts;
mod memory;

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use pomona_common::model_versions::TestLoad;
use pomona_common::protocol::model_use::ModelUse;
use pomona_common::{MachineRole, ModelName, ModelRecord, NodeId};
use pomona_routing::{Drawbacks, Effect, Purpose};

use crate::copy_sources::CopyWait;
use crate::planner::inventory::NodeInventory;
use crate::planner::offers::{Offers, offers};
use crate::planner::rejection::Rejected;
use crate::planner::unpublished::is_unnamed_rented;
use crate::records::lease::Phase;
use crate::records::placement::{Availability, ModelPolicy, Replicas};
use crate::state::{ClusterState, NodeRecord};
pub(crate) use admission::RESERVE_DISK_BYTES;

/// Seconds without a request after which a model counts as idle. Shorter pauses are typically an agent's tool calls.
const IDLE_S: u64 = 5;

/// The models assigned to a node so far, and the memory and disk that they take.
pub(crate) struct Site<'a> {
    pub(crate) id: NodeId,
    pub(crate) node: &'a NodeInventory,
    pub(crate) record: &'a NodeRecord,
    pub(crate) availability: Availability,
    /// Whether the node's rental lease is ending or over, which makes the node drain.
    lease_ends: bool,
    pub(super) state: &'a ClusterState,
    now_s: u64,
    /// Models that the planner could not place under its normal rules. For these, the node ignores a quarantine or a
    /// past memory shortage, and may exceed its available memory on macOS.
    pub(crate) unplaced: BTreeSet<&'a ModelName>,
    /// The models on the node's disk, sorted by name.
    stored: Vec<&'a ModelRecord>,
    offered: Rc<Offers<'a>>,
    /// The models that the plan assigns to the node so far.
    pub(crate) holds: BTreeSet<&'a ModelName>,
    /// Bytes of the weights of the assigned models.
    planned: u64,
    /// The part of `planned` that is not loaded yet, or is dormant.
    coming: u64,
    /// Disk bytes of the assigned models that the node has yet to fetch.
    fetching: u64,
}

impl<'a> Site<'a> {
    fn new(
        state: &'a ClusterState,
        id: NodeId,
        record: &'a NodeRecord,
        node: &'a NodeInventory,
        offered: Rc<Offers<'a>>,
        now_s: u64,
    ) -> Self {
        let mut stored: Vec<&ModelRecord> =
            node.stored.iter().map(|current| version_to_load(state, node, current)).collect();
        stored.sort_by(|a, b| a.name.cmp(&b.name));
        Self {
            id,
            node,
            record,
            availability: state.availability(id, now_s),
            lease_ends: !matches!(state.lease_phase(id, now_s), None | Some(Phase::Running)),
            state,
            now_s,
            unplaced: BTreeSet::new(),
            stored,
            offered,
            holds: BTreeSet::new(),
            planned: 0,
            coming: 0,
            fetching: 0,
        }
    }

    /// Bytes of memory that a model's weights take on this node. Uses the node's own record of the model if it has one,
    /// since the catalogue's record describes the files of whichever node first reported the model.
    pub(crate) fn need(&self, model: &ModelRecord) -> u64 {
        let model = self.stored(model).unwrap_or(model);
        if self.node.dequantizes { model.dequantized_bytes } else { model.weight_bytes }
    }

    pub(crate) fn need_of_all(&self, models: &[&ModelRecord]) -> u64 {
        models.iter().map(|model| self.need(model)).fold(0, u64::saturating_add)
    }

    pub(crate) fn assign(&mut self, model: &'a ModelRecord, is_held: bool) {
        let has_changed =
            if is_held { self.holds.insert(&model.name) } else { self.holds.remove(&model.name) };
        debug_assert!(has_changed, "a move changes the plan");
        let need = self.need(model);
        let change = if is_held { u64::saturating_add } else { u64::saturating_sub };

        self.planned = change(self.planned, need);
        if !self.node.is_resident(&model.name) {
            self.coming = change(self.coming, need);
        }
        if self.stored(model).is_none() {
            self.fetching = change(self.fetching, model.disk_bytes());
        }
    }

    /// Whether the node stores an old version of a model, and has reported its versions.
    pub(crate) fn is_outdated(&self, model: &ModelRecord) -> bool {
        let is_replaced = |own: &ModelRecord| self.state.is_replaced(&model.name, &own.digests);
        self.node.versions.contains_key(&model.name) && self.stored(model).is_some_and(is_replaced)
    }

    /// Whether the node has failed to copy or load a model, or an update of it.
    pub(crate) fn has_failed(&self, model: &ModelRecord) -> bool {
        let name = &model.name;
        let has_failed_update =
            has_failed_test(self.node, name) || self.node.failed.contains(&name.next_version());
        self.node.failed.contains(name) || (has_failed_update && self.is_outdated(model))
    }

    /// Whether a model has failed on this node, now or recently. Another load would probably fail too, so no other
    /// model should be evicted for it.
    pub(crate) fn has_given_up(&self, model: &ModelRecord) -> bool {
        self.has_failed(model) || self.node.failed_loads.contains(&model.name)
    }

    pub(crate) fn drawbacks(&self, model: &ModelName) -> Drawbacks {
        self.state.drawbacks(self.id, self.node.vitals(model), model, self.now_s)
    }

    /// The drawbacks that have this effect on a new replica here.
    pub(crate) fn against_replica(&self, model: &ModelName, effect: Effect) -> Drawbacks {
        self.drawbacks(model).with_effect(effect, Purpose::NewReplica)
    }

    /// Whether a replica here would be a laptop's stored copy, which a number of replicas neither counts nor removes.
    pub(crate) fn is_owners_copy(&self, model: &ModelRecord, policy: &ModelPolicy) -> bool {
        self.record.role == MachineRole::Laptop
            && self.stored(model).is_some()
            && policy.replicas != Replicas::Count(0)
            && !policy.pins.contains(&self.id)
    }

    /// Whether this node's replica makes another one unnecessary.
    pub(crate) fn stands_in(&self, model: &ModelName) -> bool {
        self.drawbacks(model).allow(Purpose::ReplacesReplica)
    }

    /// Whether the model is private and the machine is rented.
    pub(crate) fn is_barred_from(&self, model: &ModelRecord) -> bool {
        self.record.role == MachineRole::Rented && self.state.clouds.is_private(&model.name)
    }

    /// Checks that a model which the node lacks may come without an operator's pull.
    pub(crate) fn may_receive(&self, model: &ModelRecord) -> Result<(), Rejected> {
        let is_unpublished =
            self.offered.get(model.digests.weights.as_str()).is_some_and(|offer| offer.is_unpublished);
        let lacks_weights = self.stored(model).is_none_or(|own| own.digests.weights != model.digests.weights);
        if is_unpublished && lacks_weights && is_unnamed_rented(self.state, self.id, model) {
            return Err(Rejected::Unpublished(model.name.clone()));
        }
        Ok(())
    }

    /// Whether `pomona stop` keeps a model off this node.
    pub(crate) fn is_stopped(&self, model: &ModelName) -> bool {
        self.state.is_stopped_on(model, self.id)
    }

    /// Whether a model is quarantined here, because the engine was killed too often while it was loaded.
    pub(crate) fn quarantines(&self, model: &ModelName) -> bool {
        self.state.gates.quarantines(self.id, model)
    }

    /// Whether a model should move off this node because memory was short. A model that is pinned here stays.
    pub(crate) fn relocates(&self, model: &ModelName, policy: &ModelPolicy) -> bool {
        !policy.pins.contains(&self.id) && self.state.gates.relocates(self.id, model, self.now_s)
    }

    /// The node's stored model with this name, which may be another version.
    pub(crate) fn stored(&self, model: &ModelRecord) -> Option<&'a ModelRecord> {
        let found = self.stored.binary_search_by(|stored| stored.name.cmp(&model.name));
        found.ok().map(|at| self.stored[at])
    }

    /// Whether the node stores exactly this version of a model.
    pub(crate) fn stores_same(&self, model: &ModelRecord) -> bool {
        self.stored(model).is_some_and(|own| own.is_same_version(model))
    }

    /// Whether other nodes may still need to fetch cached KV from this node before its rental lease ends, since a
    /// rented Mac keeps KV only in memory. Always `false` if an operator is draining the node.
    pub(crate) fn is_kv_source(&self) -> bool {
        self.lease_ends
            && self.node.has_cached_kv
            && !self.state.placement.availability(self.id).is_draining()
    }

    /// Whether this is a rack or rented machine that serves the team.
    pub(crate) fn is_shared(&self) -> bool {
        self.node.audience.is_team() && self.record.role != MachineRole::Laptop
    }

    /// Whether recently requested models are copied to this node automatically.
    pub(crate) fn takes_copies(&self) -> bool {
        self.node.copy_on_demand && self.is_shared() && !self.availability.is_draining()
    }

    /// Whether a model is assigned to this node, and neither its copy nor its load has failed.
    pub(crate) fn serves(&self, model: &ModelName) -> bool {
        self.holds.contains(model) && !self.node.failed.contains(model)
    }

    pub(crate) fn held(&self) -> impl Iterator<Item = &'a ModelRecord> {
        self.holds.iter().filter_map(|name| self.state.catalogue.get(*name))
    }

    /// The loaded models that the plan has removed from this node.
    pub(crate) fn leaving(&self) -> impl Iterator<Item = &'a ModelRecord> {
        let names = self.node.loaded.iter().filter(|loaded| !self.holds.contains(loaded));
        names.filter_map(|name| self.state.catalogue.get(name))
    }

    /// Whether a load has to wait for the `victims`, or for other evicted models, to finish their requests.
    pub(crate) fn awaits_answers(&self, victims: &[&'a ModelRecord]) -> bool {
        let loaded = victims.iter().copied().filter(|victim| self.node.loaded.contains(&victim.name));
        self.leaving().chain(loaded).any(|ModelRecord { name, .. }| {
            let is_recent = |used: ModelUse| used.class.is_some() && used.idle_s < IDLE_S;
            self.node.busy.contains(name) || self.reported_use(name).is_some_and(is_recent)
        })
    }

    /// Whether the node serves any chat model that was requested within the last hour. Encoder models do not count:
    /// otherwise one indexing run would block automatic copies of chat models to this node for an hour.
    pub(crate) fn serves_demand(&self, victims: &[&ModelRecord]) -> bool {
        let placement = &self.state.placement;
        self.held().filter(|held| !victims.contains(held)).any(|ModelRecord { name, digests, .. }| {
            placement.is_in_demand(name, self.now_s) && self.serves(name) && digests.task().is_chat()
        })
    }

    /// Whether a model is assigned to this node, but its weights have not arrived yet.
    pub(crate) fn awaits(&self, model: &ModelRecord) -> bool {
        self.holds.contains(&model.name) && self.stored(model).is_none()
    }

    /// Whether an assigned model counts as placed. An automatic copy whose weights have not arrived does not count,
    /// since requests must not wait minutes for the transfer.
    pub(crate) fn is_place_of(&self, model: &ModelRecord) -> bool {
        !self.awaits(model) || self.state.placement.policy(&model.name).copies_to(self.id)
    }

    /// Whether an assigned model's weights have yet to arrive, and no connected node would send them.
    pub(crate) fn lacks_source(&self, model: &ModelRecord) -> bool {
        let is_pinned = || self.state.placement.policy(&model.name).pins.contains(&self.id);
        let is_paused = || self.may_copy_now(model) == Err(CopyWait::SourceOnBattery) && !is_pinned();
        self.awaits(model) && (self.may_hold(model) == Err(Rejected::NotStored) || is_paused())
    }

    pub(crate) fn reported_use(&self, model: &ModelName) -> Option<ModelUse> {
        self.node.uses.get(model).copied()
    }

    /// Whether the node is fetching the weights of an assigned model.
    pub(crate) fn is_copying(&self) -> bool {
        let mut held = self.held();
        let is_running = |name| self.serves(name) && !self.node.interrupted_copies.contains(name);
        self.fetching > 0 && held.any(|model| self.awaits(model) && is_running(&model.name))
    }
}

/// The stored version of a model to plan with: a downloaded update if it matches the catalogue and has not failed its
/// test load, otherwise the current version.
fn version_to_load<'a>(
    state: &ClusterState,
    node: &'a NodeInventory,
    current: &'a ModelRecord,
) -> &'a ModelRecord {
    if let Some(next) = node.versions.get(&current.name).and_then(|versions| versions.next.as_ref())
        && let Some(listed) = state.catalogue.get(&current.name)
        && next.record.digests == listed.digests
        && !has_failed_test(node, &current.name)
    {
        return &next.record;
    }
    current
}

fn has_failed_test(node: &NodeInventory, model: &ModelName) -> bool {
    let versions = node.versions.get(model);
    versions.is_some_and(|versions| matches!(versions.test_load, Some(TestLoad::Failed(_))))
}

/// Builds the planning state (`Site`) of each connected node, starting from the models that the current plan assigns to
/// the node.
pub(crate) fn sites<'a>(
    state: &'a ClusterState,
    inventory: &'a BTreeMap<NodeId, NodeInventory>,
    now_s: u64,
) -> BTreeMap<NodeId, Site<'a>> {
    let offered = Rc::new(offers(state, inventory));
    inventory
        .iter()
        .filter_map(|(id, node)| {
            let mut site = Site::new(state, *id, state.nodes.get(id)?, node, offered.clone(), now_s);
            let targets = state.plan.nodes.get(id).into_iter();
            for name in targets.flat_map(|target| target.models.keys()) {
                if let Some(model) = state.catalogue.get(name) {
                    site.assign(model, true);
                }
            }
            Some((*id, site))
        })
        .collect()
}
