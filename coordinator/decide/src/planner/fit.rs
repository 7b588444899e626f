//! Checks whether a node is allowed to hold a model, and has the memory and disk for it.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use pomona_common::machine::capacity::{GpuLimit, MemoryBudget, ModelMemory, RESERVE_NOW_BYTES};
use pomona_common::machine::conditions::PRESSURE_MAX;
use pomona_common::model_versions::TestLoad;
use pomona_common::policy::gate::{Gate, Stage};
use pomona_common::protocol::model_use::ModelUse;
use pomona_common::{MachineRole, ModelName, ModelRecord, NodeId};

use crate::copy_sources::CopyWait;
use crate::planner::inventory::NodeInventory;
use crate::planner::offers::{Offers, offers};
use crate::planner::rejection::Rejected;
use crate::records::lease::Phase;
use crate::records::placement::{Availability, ModelPolicy, Replicas};
use crate::state::{ClusterState, NodeRecord};

/// Disk space that always stays free: the system swaps there, and a Mac with a full disk stops working.
pub(crate) const RESERVE_DISK_BYTES: u64 = 4 * 1024 * 1024 * 1024;
/// Extra disk space that an automatic copy must leave free, as a multiple of the model's size and capped by
/// `MAX_DEMAND_RESERVE_BYTES`. Automatic copies are never deleted automatically, and the space is needed for downloads
/// and for saving models from departing nodes.
const DEMAND_RESERVE_MODELS: u64 = 4;
const MAX_DEMAND_RESERVE_BYTES: u64 = 40 * 1024 * 1024 * 1024;
/// Context length, in tokens, that a coding agent needs. A model that has not been requested is not loaded if it would
/// reduce another model's context below this length.
const AGENT_CONTEXT: u32 = 100_000;
/// Encoder models are exempt from the context-length check as long as the remaining KV budget is at least this many
/// times the size of their weights.
const KV_PER_ENCODER_BYTE: u64 = 10;

/// A connected node during planning: the models assigned to it so far, and the memory and disk that they take.
pub(crate) struct Site<'a> {
    pub(crate) id: NodeId,
    pub(crate) node: &'a NodeInventory,
    pub(crate) record: &'a NodeRecord,
    pub(crate) availability: Availability,
    /// Whether the node's rental lease is ending or over, which makes the node drain.
    lease_ends: bool,
    state: &'a ClusterState,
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

    pub(crate) fn take(&mut self, model: &'a ModelRecord) {
        if self.holds.insert(&model.name) {
            self.planned = self.planned.saturating_add(self.need(model));
            if !self.node.is_resident(&model.name) {
                self.coming = self.coming.saturating_add(self.need(model));
            }
            if self.stored(model).is_none() {
                self.fetching = self.fetching.saturating_add(model.disk_bytes());
            }
        }
    }

    pub(crate) fn give_up(&mut self, model: &ModelRecord) {
        if self.holds.remove(&model.name) {
            self.planned = self.planned.saturating_sub(self.need(model));
            if !self.node.is_resident(&model.name) {
                self.coming = self.coming.saturating_sub(self.need(model));
            }
            if self.stored(model).is_none() {
                self.fetching = self.fetching.saturating_sub(model.disk_bytes());
            }
        }
    }

    /// The node's memory limits; `None` if the node does not report its memory size.
    fn memory(&self) -> Option<ModelMemory> {
        Some(ModelMemory {
            total: self.node.memory_total?,
            gpu_limit: self.node.gpu_limit,
            kv_budget: Some(self.node.kv_budget),
        })
    }

    /// Builds the error for weights of `need` bytes when only `room` bytes are left. The error names the GPU's memory
    /// limit if that limit is the constraint.
    fn too_large(&self, need: u64, room: u64) -> Rejected {
        match self.memory().and_then(ModelMemory::binding_gpu_limit) {
            Some(limit) => Rejected::TooLargeForGpu { need, room, limit },
            None => Rejected::TooLarge { need, room },
        }
    }

    /// Bytes left for further weights; `None` if the node does not report its memory size.
    pub(crate) fn room(&self) -> Option<u64> {
        self.room_after(0)
    }

    /// Bytes left for further weights after `freed` bytes of the assigned models' weights are unloaded.
    fn room_after(&self, freed: u64) -> Option<u64> {
        let memory = self.memory()?;
        Some(memory.limit().saturating_add(freed).saturating_sub(memory.need(self.planned)))
    }

    /// Whether the planned weights exceed the node's memory.
    pub(crate) fn is_overfull(&self) -> bool {
        self.planned > 0 && self.memory().is_some_and(|memory| !memory.fits(self.planned))
    }

    /// Checks that the node may hold a model at all. A replica that fails this check is unloaded at once.
    pub(crate) fn may_hold(&self, model: &ModelRecord) -> Result<(), Rejected> {
        if !self.record.approved {
            return Err(Rejected::Unapproved);
        }
        if self.node.lacks_engine && !model.digests.is_adopted() {
            return Err(Rejected::NoEngine);
        }
        if self.node.has_adopted_engine && !model.digests.is_adopted() {
            return Err(Rejected::AdoptedEngine);
        }
        if self.is_barred_from(model) {
            return Err(Rejected::Private);
        }
        match self.stored(model) {
            Some(own) if own.digests == model.digests => Ok(()),
            Some(_) => Err(Rejected::OtherContents),
            None if self.node.lacks_folder => Err(Rejected::NoFolder),
            None if self.node.is_too_old_for(model) => Err(Rejected::NoEncoders),
            // A model that was deleted from this node is copied back only if its policy has a pin or a replica count.
            None if self.node.removed.contains(&model.name)
                && self.offered.contains_key(model.digests.weights.as_str())
                && !self.state.placement.policy(&model.name).copies_to(self.id) =>
            {
                Err(Rejected::NotCopied)
            }
            None => match self.offered.get(model.digests.weights.as_str()).map(|offer| offer.is_shared) {
                // Another node stores the weights, and lets this node copy them.
                Some(true) => Ok(()),
                Some(false) => Err(Rejected::Withheld),
                None => Err(Rejected::NotStored),
            },
        }
    }

    /// Whether the node stores an old version of a model, and supports updates.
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

    /// Whether the model is private and the machine is rented.
    pub(crate) fn is_barred_from(&self, model: &ModelRecord) -> bool {
        self.record.role == MachineRole::Rented && self.state.clouds.is_private(&model.name)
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

    /// Whether a model that was moved off this node because of low memory may be placed here again: no other node can
    /// take the model, and the memory shortage is over.
    fn is_taken_back(&self, model: &ModelRecord) -> bool {
        self.unplaced.contains(&model.name)
            && self.state.gates.stage(self.id, &(Gate::Residency, None)) == Stage::Clear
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

    /// Checks that the node could take one more model: it is allowed, it fits, and other models keep enough context.
    pub(crate) fn could_take(&self, model: &ModelRecord, policy: &ModelPolicy) -> Result<(), Rejected> {
        if self.state.placement.is_in_demand(&model.name, self.now_s) {
            return self.could_take_on_request(model, policy);
        }

        self.may_take(model, policy)?;
        self.fits(model, &[])?;
        if !policy.copies_to(self.id) && self.shortens_context(model) {
            return Err(Rejected::ShortensContext);
        }
        Ok(())
    }

    /// Checks that the node could take a model that was requested, even at the cost of other models' context.
    pub(crate) fn could_take_on_request(
        &self,
        model: &ModelRecord,
        policy: &ModelPolicy,
    ) -> Result<(), Rejected> {
        self.may_take(model, policy)?;
        match self.fits(model, &[]) {
            Err(Rejected::Pressure(_) | Rejected::NoMemoryNow { .. }) if self.may_compress_for(model) => {
                Ok(())
            }
            fit => fit,
        }
    }

    /// Whether other nodes may still need to fetch cached KV from this node before its rental lease ends, since a
    /// rented Mac keeps KV only in memory. Always `false` if an operator is draining the node.
    pub(crate) fn is_kv_source(&self) -> bool {
        self.lease_ends
            && self.node.has_cached_kv
            && !self.state.placement.availability(self.id).is_draining()
    }

    /// Whether recently requested models are copied to this node automatically.
    pub(crate) fn takes_copies(&self) -> bool {
        self.node.copy_on_demand
            && self.node.audience.is_team()
            && self.record.role != MachineRole::Laptop
            && !self.availability.is_draining()
    }

    /// Whether a model is assigned to this node, and neither its copy nor its load has failed.
    pub(crate) fn serves(&self, model: &ModelName) -> bool {
        self.holds.contains(model) && !self.node.failed.contains(model)
    }

    /// Catalogue records of the models assigned to this node.
    fn held(&self) -> impl Iterator<Item = &ModelRecord> {
        let names = self.holds.iter();
        names.filter_map(|name| self.state.catalogue.get(*name))
    }

    /// Whether the node serves any chat model that was requested within the last hour. Encoder models do not count:
    /// otherwise one indexing run would block automatic copies of chat models to this node for an hour.
    pub(crate) fn serves_demand(&self) -> bool {
        let placement = &self.state.placement;
        self.held().any(|ModelRecord { name, digests, .. }| {
            placement.is_in_demand(name, self.now_s) && self.serves(name) && digests.task().is_chat()
        })
    }

    /// Whether a model is assigned to this node, but its weights have not arrived yet.
    pub(crate) fn awaits(&self, model: &ModelRecord) -> bool {
        self.holds.contains(&model.name) && self.stored(model).is_none()
    }

    /// Whether a model counts as placed on this node. An automatic copy whose weights have not arrived does not count,
    /// since requests must not wait minutes for the transfer.
    pub(crate) fn is_place_of(&self, model: &ModelRecord, policy: &ModelPolicy) -> bool {
        let is_on_demand = !policy.copies_to(self.id);
        self.holds.contains(&model.name) && !(is_on_demand && self.awaits(model))
    }

    pub(crate) fn reported_use(&self, model: &ModelName) -> Option<ModelUse> {
        self.node.uses.as_ref()?.get(model).copied()
    }

    /// Whether the node is fetching the weights of an assigned model.
    pub(crate) fn is_copying(&self) -> bool {
        let mut held = self.held();
        let is_running = |name| self.serves(name) && !self.node.interrupted_copies.contains(name);
        self.fetching > 0 && held.any(|model| self.awaits(model) && is_running(&model.name))
    }

    /// Checks that the node could take a recently requested model, copying the weights if needed. Other recently
    /// requested models on the node must keep their context length.
    pub(crate) fn could_copy(&self, model: &ModelRecord, policy: &ModelPolicy) -> Result<(), Rejected> {
        let copying = ModelPolicy { replicas: Replicas::Count(1), ..policy.clone() };
        self.may_take(model, &copying)?;
        let reserve = model.disk_bytes().saturating_mul(DEMAND_RESERVE_MODELS);
        self.fits_on_disk(model, reserve.min(MAX_DEMAND_RESERVE_BYTES))?;
        self.fits(model, &[])?;
        if self.serves_demand() && self.shortens_context(model) {
            return Err(Rejected::CrowdsContext);
        }
        Ok(())
    }

    /// Checks that the node could store a model's weights on disk. `reserved` is the disk space, in bytes, already set
    /// aside for other copies that the plan does not list.
    pub(crate) fn could_store(&self, model: &ModelRecord, reserved: u64) -> Result<(), Rejected> {
        if !self.record.approved {
            return Err(Rejected::Unapproved);
        }
        if self.is_barred_from(model) {
            return Err(Rejected::Private);
        }
        // A policy may exclude rented machines in order to keep the weights off them, so it applies to storage too.
        let role = self.record.role;
        let policy = self.state.placement.policy(&model.name);
        if role == MachineRole::Rented && !policy.is_in_pool(role) && !policy.pins.contains(&self.id) {
            return Err(Rejected::OtherPool(role));
        }
        if self.stored(model).is_some() {
            return Err(Rejected::OtherContents);
        }
        if self.node.lacks_folder {
            return Err(Rejected::NoFolder);
        }
        if self.node.is_too_old_for(model) {
            return Err(Rejected::NoEncoders);
        }
        match self.availability {
            // The plan has already counted the disk space of an assigned model.
            _ if self.holds.contains(&model.name) => Ok(()),
            Availability::Open => self.fits_on_disk(model, reserved),
            Availability::Cordoned => Err(Rejected::Cordoned),
            Availability::Draining { .. } => Err(Rejected::Draining),
        }
    }

    /// Whether the node could load a model if all others were unloaded.
    pub(crate) fn could_ever_run(&self, model: &ModelRecord) -> bool {
        let has_room = self.memory().is_some_and(|memory| memory.fits(self.need(model)));
        !self.node.lacks_engine && !self.node.has_adopted_engine && has_room
    }

    /// Whether loading this model may exceed the available memory, which makes macOS compress other programs' memory.
    /// Allowed only if no node can take the model otherwise, and memory pressure is below critical.
    pub(crate) fn may_compress_for(&self, model: &ModelRecord) -> bool {
        let is_mac = matches!(self.node.gpu(), Some(GpuLimit::Unified(_)));
        let is_critical = self.node.pressure.is_some_and(|percent| percent >= 100.0);
        is_mac && !is_critical && self.unplaced.contains(&model.name)
    }

    /// The KV budget after `added` bytes of weights are loaded and `freed` bytes are unloaded.
    pub(crate) fn kv_budget_after(&self, added: u64, freed: u64) -> u64 {
        let weights = self.planned.saturating_add(added).saturating_sub(freed);
        match self.node.memory_total.filter(|_| self.node.has_automatic_budget) {
            Some(total) => MemoryBudget::for_machine(total, self.node.gpu(), weights).kv,
            None => self.node.kv_budget,
        }
    }

    /// Whether this model's weights would shrink the KV budget so far that another model on the node could not hold
    /// `AGENT_CONTEXT` tokens (or its full context, if that is shorter).
    pub(crate) fn shortens_context(&self, model: &ModelRecord) -> bool {
        let need = self.need(model);
        if need == 0 || !self.node.has_automatic_budget || self.node.memory_total.is_none() {
            return false;
        }

        let added = if self.holds.contains(&model.name) { 0 } else { need };
        let left = self.kv_budget_after(added, 0);
        let others = || self.held().filter(|held| held.name != model.name);
        // Small encoder models are exempt, since they take little of the KV budget.
        if !model.task().is_chat() {
            let encoders = others().filter(|held| !held.task().is_chat());
            let bytes = encoders.map(|held| self.need(held)).fold(need, u64::saturating_add);
            if bytes <= left / KV_PER_ENCODER_BYTE {
                return false;
            }
        }

        others()
            .any(|held| held.kv_bytes_per_token.saturating_mul(held.context.min(AGENT_CONTEXT).into()) > left)
    }

    /// Checks all conditions for a new replica on this node, except that it fits in memory.
    pub(crate) fn may_take(&self, model: &ModelRecord, policy: &ModelPolicy) -> Result<(), Rejected> {
        let pinned = policy.pins.contains(&self.id);
        // A laptop answers with its old version while the update waits for mains, but stands for no counted replica.
        let keeps_old_version = self.is_outdated(model)
            && self.node.spares_battery(self.record.role)
            && (pinned || policy.replicas == Replicas::Everywhere);
        match self.may_hold(model) {
            Err(Rejected::OtherContents) if keeps_old_version => {}
            outcome => outcome?,
        }
        if !policy.copies_to(self.id) && self.stored(model).is_none() {
            // The default policy, `Everywhere`, loads a model only where it is already stored.
            return Err(Rejected::NotCopied);
        }
        match self.availability {
            Availability::Open => {}
            Availability::Cordoned => return Err(Rejected::Cordoned),
            Availability::Draining { .. } if self.lease_ends => return Err(Rejected::LeaseEnds),
            Availability::Draining { .. } => return Err(Rejected::Draining),
        }
        if self.quarantines(&model.name) && !self.unplaced.contains(&model.name) {
            return Err(Rejected::Quarantined);
        }
        if self.relocates(&model.name, policy) && !self.is_taken_back(model) {
            return Err(Rejected::Relocated);
        }
        if !policy.is_in_pool(self.record.role) && !pinned {
            return Err(Rejected::OtherPool(self.record.role));
        }
        if self.is_stopped(&model.name) {
            return Err(Rejected::Stopped);
        }
        if self.node.report_age.is_late() {
            return Err(Rejected::Suspected);
        }
        if !pinned && self.stored(model).is_none() {
            self.may_copy_now(model).map_err(Rejected::CopyWaits)?;
        }
        self.fits_on_disk(model, 0)
    }

    /// Checks that an automatic copy would begin. One that waits would hold memory, and stand for a replica elsewhere.
    fn may_copy_now(&self, model: &ModelRecord) -> Result<(), CopyWait> {
        if self.node.spares_battery(self.record.role) {
            return Err(CopyWait::OnBattery);
        }
        let offer = self.offered.get(model.digests.weights.as_str());
        if offer.is_some_and(|offer| offer.reaches(self.node)) {
            Ok(())
        } else {
            Err(CopyWait::SourceOnBattery)
        }
    }

    /// Checks that the model's weights fit on the node's disk, leaving `reserved` more bytes free. Always succeeds if
    /// the node already stores the model.
    fn fits_on_disk(&self, model: &ModelRecord, reserved: u64) -> Result<(), Rejected> {
        let free = self.node.disk_free.filter(|_| self.stored(model).is_none());
        let taken = RESERVE_DISK_BYTES.saturating_add(self.fetching).saturating_add(reserved);
        let room = free.map(|free| free.saturating_sub(taken));
        match room {
            Some(room) if model.disk_bytes() > room => {
                Err(Rejected::NoDisk { need: model.disk_bytes(), room })
            }
            _ => Ok(()),
        }
    }

    /// Whether the models that are assigned but not yet loaded need more memory than is available, even if evictions
    /// free `freed` bytes.
    fn is_promised(&self, freed: u64) -> bool {
        let coming = self.coming.saturating_sub(freed);
        let needed = coming.saturating_add(RESERVE_NOW_BYTES);
        coming > 0 && self.node.memory_available.is_some_and(|available| available < needed)
    }

    /// Checks that one more model fits in the node's memory once the `victims` are unloaded.
    pub(crate) fn fits(&self, model: &ModelRecord, victims: &[&ModelRecord]) -> Result<(), Rejected> {
        let need = self.need(model);
        if need == 0 {
            // An external server, such as Ollama, already has this model in memory.
            return Ok(());
        }
        // Models to evict count as freed memory even if they are not loaded yet, since their load is cancelled.
        let freed = self.need_of_all(victims);
        let is_loaded = self.node.loaded.contains(&model.name);
        // First check the total capacity: the model must fit beside the other planned models.
        match self.room_after(freed) {
            None if !is_loaded => return Err(Rejected::UnknownMemory),
            Some(room) if need > room => return Err(self.too_large(need, room)),
            // A loaded model needs no more memory, unless a pending load is counting on that memory.
            _ if is_loaded && !self.is_promised(freed) => return Ok(()),
            _ => {}
        }
        // Then check the memory that other programs leave available right now.
        if let Some(pressure) = self.node.pressure.filter(|pressure| *pressure > PRESSURE_MAX) {
            return Err(Rejected::Pressure(pressure));
        }
        let coming = self.coming.saturating_add(RESERVE_NOW_BYTES);
        let available = self.node.memory_available;
        let available = available.map(|now| now.saturating_add(freed).saturating_sub(coming));
        match available {
            Some(available) if need > available => Err(Rejected::NoMemoryNow { need, available }),
            _ => Ok(()),
        }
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
                    site.take(model);
                }
            }
            Some((*id, site))
        })
        .collect()
}
