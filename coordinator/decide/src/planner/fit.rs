//! Whether a model may and can be on a node.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use pomona_common::machine::capacity::{GpuLimit, MemoryBudget, ModelMemory, RESERVE_NOW_BYTES};
use pomona_common::machine::conditions::PRESSURE_MAX;
use pomona_common::model_versions::TestLoad;
use pomona_common::policy::gate::{Gate, Stage};
use pomona_common::protocol::model_use::ModelUse;
use pomona_common::{MachineRole, ModelName, ModelRecord, NodeId};

use crate::planner::inventory::NodeInventory;
use crate::planner::rejection::Rejected;
use crate::records::lease::Phase;
use crate::records::placement::{Availability, ModelPolicy, Replicas};
use crate::state::{ClusterState, NodeRecord};

/// Room that stays on a disk: the system swaps there, and a Mac whose disk is full stops.
pub(crate) const RESERVE_DISK_BYTES: u64 = 4 * 1024 * 1024 * 1024;
/// Further disk that a copy on demand leaves for last copies and pulls, in multiples of the model and at most: nothing
/// deletes such copies.
const DEMAND_RESERVE_MODELS: u64 = 4;
const MAX_DEMAND_RESERVE_BYTES: u64 = 40 * 1024 * 1024 * 1024;
/// Tokens of context that a loaded model keeps from models that are only stored.
const AGENT_CONTEXT: u32 = 100_000;
/// Encoders load beside any model while the KV budget stays this many times their weights.
const KV_PER_ENCODER_BYTE: u64 = 10;

/// A connected node while a plan is made: what it holds, and what is left of it.
pub(crate) struct Site<'a> {
    pub(crate) id: NodeId,
    pub(crate) node: &'a NodeInventory,
    pub(crate) record: &'a NodeRecord,
    pub(crate) availability: Availability,
    /// Whether its lease is why.
    lease_ends: bool,
    state: &'a ClusterState,
    now_s: u64,
    /// Models that no other node can take.
    pub(crate) homeless: BTreeSet<&'a ModelName>,
    /// Models that only batch jobs keep in demand.
    pub(crate) wanted_only_by_jobs: BTreeSet<&'a ModelName>,
    /// What is stored there, sorted by name.
    stored: Vec<&'a ModelRecord>,
    /// Digests of the weights that other nodes could give, each with whether an owner allows it.
    offered: Rc<BTreeMap<&'a str, bool>>,
    /// What it is to hold by the plan so far.
    pub(crate) holds: BTreeSet<&'a ModelName>,
    /// Bytes of weights of that.
    planned: u64,
    /// Of those, bytes that are not loaded yet.
    coming: u64,
    /// Bytes of models that it is to hold and does not store yet.
    fetching: u64,
}

impl<'a> Site<'a> {
    pub(crate) fn new(
        state: &'a ClusterState,
        id: NodeId,
        record: &'a NodeRecord,
        node: &'a NodeInventory,
        offered: Rc<BTreeMap<&'a str, bool>>,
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
            homeless: BTreeSet::new(),
            wanted_only_by_jobs: BTreeSet::new(),
            stored,
            offered,
            holds: BTreeSet::new(),
            planned: 0,
            coming: 0,
            fetching: 0,
        }
    }

    /// Bytes that the weights take here, by what the node itself has: otherwise the node that brought
    /// a model into the catalogue would decide for all.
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
            if !self.node.loaded.contains(&model.name) {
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
            if !self.node.loaded.contains(&model.name) {
                self.coming = self.coming.saturating_sub(self.need(model));
            }
            if self.stored(model).is_none() {
                self.fetching = self.fetching.saturating_sub(model.disk_bytes());
            }
        }
    }

    /// `None` when the node cannot tell its memory.
    fn memory(&self) -> Option<ModelMemory> {
        Some(ModelMemory {
            total: self.node.memory_total?,
            gpu_limit: self.node.gpu_limit,
            kv_budget: Some(self.node.kv_budget),
        })
    }

    /// Names the GPU's limit if that is what weights exceed.
    fn too_large(&self, need: u64, room: u64) -> Rejected {
        match self.memory().and_then(ModelMemory::binding_gpu_limit) {
            Some(limit) => Rejected::TooLargeForGpu { need, room, limit },
            None => Rejected::TooLarge { need, room },
        }
    }

    /// Bytes of weights that nothing is planned for; `None` when the node cannot tell its memory.
    pub(crate) fn room(&self) -> Option<u64> {
        self.room_after(0)
    }

    /// The room once `freed` bytes of the planned weights are gone.
    fn room_after(&self, freed: u64) -> Option<u64> {
        let memory = self.memory()?;
        Some(memory.limit().saturating_add(freed).saturating_sub(memory.need(self.planned)))
    }

    /// Whether more is planned for it than it has memory for.
    pub(crate) fn is_overfull(&self) -> bool {
        self.planned > 0 && self.memory().is_some_and(|memory| !memory.fits(self.planned))
    }

    /// Whether it may hold what it holds, or must give it up at once.
    pub(crate) fn may_hold(&self, model: &ModelRecord) -> Result<(), Rejected> {
        if !self.record.approved {
            return Err(Rejected::Unapproved);
        }
        if self.node.lacks_engine && !model.digests.is_adopted() {
            return Err(Rejected::NoEngine);
        }
        if self.node.lent && !model.digests.is_adopted() {
            return Err(Rejected::Lent);
        }
        if self.is_barred_from(model) {
            return Err(Rejected::Private);
        }
        match self.stored(model) {
            Some(own) if own.digests == model.digests => Ok(()),
            Some(_) => Err(Rejected::OtherContents),
            None if self.node.is_too_old_for(model) => Err(Rejected::NoEncoders),
            // A deleted model returns only by policy, and only if another node still has it.
            None if self.node.removed.contains(&model.name)
                && self.offered.contains_key(model.digests.weights.as_str())
                && !self.state.placement.policy(&model.name).copies_to(self.id) =>
            {
                Err(Rejected::NotCopied)
            }
            None => match self.offered.get(model.digests.weights.as_str()) {
                // It fetches them from another node.
                Some(true) => Ok(()),
                Some(false) => Err(Rejected::Withheld),
                None => Err(Rejected::NotStored),
            },
        }
    }

    /// Whether it stores a replaced version of a model, and can be updated.
    pub(crate) fn is_outdated(&self, model: &ModelRecord) -> bool {
        let is_replaced = |own: &ModelRecord| self.state.is_replaced(&model.name, &own.digests);
        self.node.versions.contains_key(&model.name) && self.stored(model).is_some_and(is_replaced)
    }

    /// Whether it has failed to copy or load a model, or the catalogue's version of it.
    pub(crate) fn has_failed(&self, model: &ModelRecord) -> bool {
        let name = &model.name;
        let has_failed_update =
            has_failed_test(self.node, name) || self.node.failed.contains(&name.next_version());
        self.node.failed.contains(name) || (has_failed_update && self.is_outdated(model))
    }

    /// Whether a model is not worth the memory of others here, because it would probably fail again.
    pub(crate) fn has_given_up(&self, model: &ModelRecord) -> bool {
        self.has_failed(model) || self.node.failed_loads.contains(&model.name)
    }

    /// Whether the model is private and the machine is rented.
    pub(crate) fn is_barred_from(&self, model: &ModelRecord) -> bool {
        self.record.role == MachineRole::Rented && self.state.clouds.is_private(&model.name)
    }

    /// Whether `pomona stop` keeps a model off it.
    pub(crate) fn is_stopped(&self, model: &ModelName) -> bool {
        self.state.is_stopped_on(model, self.id)
    }

    /// Whether the engine was killed with a model too often.
    pub(crate) fn quarantines(&self, model: &ModelName) -> bool {
        self.state.gates.quarantines(self.id, model)
    }

    /// Whether a model is to move elsewhere when it can; not when it is pinned here.
    pub(crate) fn relocates(&self, model: &ModelName, policy: &ModelPolicy) -> bool {
        !policy.pins.contains(&self.id) && self.state.gates.relocates(self.id, model, self.now_s)
    }

    /// Whether a model that was moved away may come back, since no other node can take it.
    fn is_taken_back(&self, model: &ModelRecord) -> bool {
        self.homeless.contains(&model.name)
            && self.state.gates.stage(self.id, &(Gate::Residency, None)) == Stage::Clear
    }

    /// What is in its store under the name of a model.
    pub(crate) fn stored(&self, model: &ModelRecord) -> Option<&'a ModelRecord> {
        let found = self.stored.binary_search_by(|stored| stored.name.cmp(&model.name));
        found.ok().map(|at| self.stored[at])
    }

    /// Whether it stores a model with the same digests.
    pub(crate) fn stores_same(&self, model: &ModelRecord) -> bool {
        self.stored(model).is_some_and(|own| own.is_same_version(model))
    }

    /// Whether it could be given a model that it does not hold.
    pub(crate) fn could_take(&self, model: &ModelRecord, policy: &ModelPolicy) -> Result<(), Rejected> {
        self.may_take(model, policy)?;
        let is_requested = self.is_requested(&model.name);
        match self.fits(model, &[]) {
            Err(Rejected::Pressure(_) | Rejected::NoMemoryNow { .. })
                if is_requested && self.may_compress_for(model) => {}
            fit => fit?,
        }
        let is_wanted = is_requested || policy.copies_to(self.id);
        if !is_wanted && self.shortens_context(model) {
            return Err(Rejected::ShortensContext);
        }
        Ok(())
    }

    /// Whether the rules for models in demand apply to a model here.
    pub(crate) fn is_requested(&self, model: &ModelName) -> bool {
        self.state.placement.is_in_demand(model, self.now_s) && !self.wanted_only_by_jobs.contains(model)
    }

    /// Whether next turns elsewhere may need its KV, which a rented Mac has only in memory. An operator's drain does not
    /// wait for them.
    pub(crate) fn is_kv_source(&self) -> bool {
        self.lease_ends
            && self.node.has_cached_kv
            && !self.state.placement.availability(self.id).is_draining()
    }

    /// Whether models in demand are copied to it.
    pub(crate) fn takes_copies(&self) -> bool {
        self.node.copy_on_demand
            && self.node.audience.is_team()
            && self.record.role != MachineRole::Laptop
            && !self.availability.is_draining()
    }

    /// Whether it holds a model, and has not failed to copy or load it.
    pub(crate) fn serves(&self, model: &ModelName) -> bool {
        self.holds.contains(model) && !self.node.failed.contains(model)
    }

    /// Records of the models that it is to hold.
    fn held(&self) -> impl Iterator<Item = &ModelRecord> {
        let names = self.holds.iter();
        names.filter_map(|name| self.state.catalogue.get(*name))
    }

    /// Whether it serves any chat model in demand. One indexing run must not keep chat models off the rack for an hour.
    pub(crate) fn serves_demand(&self) -> bool {
        let placement = &self.state.placement;
        self.held().any(|ModelRecord { name, digests, .. }| {
            placement.is_in_demand(name, self.now_s) && self.serves(name) && digests.task().is_chat()
        })
    }

    /// Whether it is to hold a model whose weights have not arrived.
    pub(crate) fn awaits(&self, model: &ModelRecord) -> bool {
        self.holds.contains(&model.name) && self.stored(model).is_none()
    }

    /// Whether it holds a model. An unfinished copy on demand does not count: requests must not wait minutes for it.
    pub(crate) fn is_place_of(&self, model: &ModelRecord, policy: &ModelPolicy) -> bool {
        let is_on_demand = !policy.copies_to(self.id);
        self.holds.contains(&model.name) && !(is_on_demand && self.awaits(model))
    }

    pub(crate) fn reported_use(&self, model: &ModelName) -> Option<ModelUse> {
        self.node.uses.as_ref()?.get(model).copied()
    }

    /// Whether a planned copy to it is running.
    pub(crate) fn is_copying(&self) -> bool {
        let mut held = self.held();
        self.fetching > 0 && held.any(|model| self.awaits(model) && self.serves(&model.name))
    }

    /// Whether it could take a model in demand, copying it if need be. Other models in demand keep their context.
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

    /// Whether it could keep a model's weights on disk, beside `reserved` bytes that it copies outside the plan.
    pub(crate) fn could_store(&self, model: &ModelRecord, reserved: u64) -> Result<(), Rejected> {
        if !self.record.approved {
            return Err(Rejected::Unapproved);
        }
        if self.is_barred_from(model) {
            return Err(Rejected::Private);
        }
        // A policy without rented machines may be there to keep the weights off them.
        let role = self.record.role;
        let policy = self.state.placement.policy(&model.name);
        if role == MachineRole::Rented && !policy.is_in_pool(role) && !policy.pins.contains(&self.id) {
            return Err(Rejected::OtherPool(role));
        }
        if self.stored(model).is_some() {
            return Err(Rejected::OtherContents);
        }
        if self.node.is_too_old_for(model) {
            return Err(Rejected::NoEncoders);
        }
        match self.availability {
            // The plan has reserved its disk already.
            _ if self.holds.contains(&model.name) => Ok(()),
            Availability::Open => self.fits_on_disk(model, reserved),
            Availability::Cordoned => Err(Rejected::Cordoned),
            Availability::Draining { .. } => Err(Rejected::Draining),
        }
    }

    /// Whether it could load a model once all others are unloaded.
    pub(crate) fn could_ever_run(&self, model: &ModelRecord) -> bool {
        let has_room = self.memory().is_some_and(|memory| memory.fits(self.need(model)));
        !self.node.lacks_engine && !self.node.lent && has_room
    }

    /// Whether a load may make macOS compress other programs, which it does only on demand: for a model that has no
    /// other place, below critical pressure.
    pub(crate) fn may_compress_for(&self, model: &ModelRecord) -> bool {
        let is_mac = matches!(self.node.gpu(), Some(GpuLimit::Unified(_)));
        let is_critical = self.node.pressure.is_some_and(|percent| percent >= 100.0);
        is_mac && !is_critical && self.homeless.contains(&model.name)
    }

    /// The KV budget once the planned weights have changed by these bytes.
    pub(crate) fn kv_budget_after(&self, added: u64, freed: u64) -> u64 {
        let weights = self.planned.saturating_add(added).saturating_sub(freed);
        match self.node.memory_total.filter(|_| self.node.has_automatic_budget) {
            Some(total) => MemoryBudget::for_machine(total, self.node.gpu(), weights).kv,
            None => self.node.kv_budget,
        }
    }

    /// Whether a model, held or not, leaves another one less context than an agent needs.
    pub(crate) fn shortens_context(&self, model: &ModelRecord) -> bool {
        let need = self.need(model);
        if need == 0 || !self.node.has_automatic_budget || self.node.memory_total.is_none() {
            return false;
        }

        let added = if self.holds.contains(&model.name) { 0 } else { need };
        let left = self.kv_budget_after(added, 0);
        let others = || self.held().filter(|held| held.name != model.name);
        // Small encoders load anyway: they take little of the budget.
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

    /// Whether it may be given a model that it does not hold, memory aside.
    pub(crate) fn may_take(&self, model: &ModelRecord, policy: &ModelPolicy) -> Result<(), Rejected> {
        self.may_hold(model)?;
        let pinned = policy.pins.contains(&self.id);
        if !policy.copies_to(self.id) && self.stored(model).is_none() {
            // Everywhere it is stored: nothing is copied to every machine by default.
            return Err(Rejected::NotCopied);
        }
        match self.availability {
            Availability::Open => {}
            Availability::Cordoned => return Err(Rejected::Cordoned),
            Availability::Draining { .. } if self.lease_ends => return Err(Rejected::LeaseEnds),
            Availability::Draining { .. } => return Err(Rejected::Draining),
        }
        if self.quarantines(&model.name) && !self.homeless.contains(&model.name) {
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
        self.fits_on_disk(model, 0)
    }

    /// Whether the weights fit on its disk, if it has to fetch them, beside `reserved` bytes.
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

    /// Whether the models that are yet to load need more memory than is available, with these bytes freed.
    fn is_promised(&self, freed: u64) -> bool {
        let coming = self.coming.saturating_sub(freed);
        let needed = coming.saturating_add(RESERVE_NOW_BYTES);
        coming > 0 && self.node.memory_available.is_some_and(|available| available < needed)
    }

    /// Whether a model that it does not hold fits, once these are gone.
    pub(crate) fn fits(&self, model: &ModelRecord, victims: &[&ModelRecord]) -> Result<(), Rejected> {
        let need = self.need(model);
        if need == 0 {
            // A server of another program has it in memory already.
            return Ok(());
        }
        // What is not loaded yet frees what is `coming` for it.
        let freed = self.need_of_all(victims);
        let is_loaded = self.node.loaded.contains(&model.name);
        // First whether it could ever fit beside the rest of the plan.
        match self.room_after(freed) {
            None if !is_loaded => return Err(Rejected::UnknownMemory),
            Some(room) if need > room => return Err(self.too_large(need, room)),
            // Loaded models take no more memory, but a model that replaces them counts on theirs.
            _ if is_loaded && !self.is_promised(freed) => return Ok(()),
            _ => {}
        }
        // Then whether other programs leave it the memory now.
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

/// The stored version of a model that counts: a next one that the catalogue has is about to replace the current one.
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

/// The connected nodes that the cluster knows, each with what it holds by the plan in force, as far
/// as the catalogue knows that.
pub(crate) fn sites<'a>(
    state: &'a ClusterState,
    inventory: &'a BTreeMap<NodeId, NodeInventory>,
    now_s: u64,
) -> BTreeMap<NodeId, Site<'a>> {
    let mut offered: BTreeMap<&str, bool> = BTreeMap::new();
    for node in inventory.values().filter(|node| node.serves) {
        // Nodes do not share the weights of other programs' servers.
        for model in node.stored.iter().filter(|model| !model.digests.is_adopted()) {
            *offered.entry(&model.digests.weights).or_default() |= node.audience.is_team();
        }
    }
    let offered = Rc::new(offered);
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
