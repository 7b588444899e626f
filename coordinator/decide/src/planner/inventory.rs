//! The leader's view of the connected nodes, which is the planner's input.

use std::collections::{BTreeMap, BTreeSet};

use pomona_common::machine::capacity::{GpuLimit, NodeCapacity, kv_floor};
use pomona_common::machine::conditions::Supply;
use pomona_common::machine::report::{ADOPTED_BACKEND, LoadedModel, ModelProgress, NodeReport, Thermal};
use pomona_common::model_versions::ModelVersions;
use pomona_common::protocol::illness::Illness;
use pomona_common::protocol::model_use::ModelUse;
use pomona_common::protocol::node_facts::NodeFacts;
use pomona_common::protocol::selftest_problem::SelftestEffect;
use pomona_common::protocol::store_listing::StoreListing;
use pomona_common::{Audience, MachineRole, ModelName, ModelRecord, NodeId};
use pomona_routing::ReportAge;

use crate::batch_slots::batch_slots;
use crate::fitness::Vitals;

pub type Inventory = BTreeMap<NodeId, NodeInventory>;

/// What one connected node reports about itself. A reading that the node cannot take is `None`.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct NodeInventory {
    pub stored: Vec<ModelRecord>,
    /// The versions of each stored model.
    pub versions: BTreeMap<ModelName, ModelVersions>,
    /// Physical memory in bytes.
    pub memory_total: Option<u64>,
    /// Bytes of memory available without swapping.
    pub memory_available: Option<u64>,
    /// Memory pressure in percent.
    pub pressure: Option<f32>,
    /// Bytes reserved for KV beside the weights: the configured KV budget, or the minimum of an automatic one.
    pub kv_budget: u64,
    /// Whether the KV budget is automatic, so that it shrinks when more weights are loaded.
    pub has_automatic_budget: bool,
    /// Bytes of memory that the GPU may use.
    pub gpu_limit: Option<u64>,
    /// Whether the GPU has its own memory. `false` while no engine runs, since only the engine knows.
    pub has_dedicated_gpu: bool,
    /// Whether the back end converts all weights to 32-bit floats.
    pub dequantizes: bool,
    /// Whether the node uses an external server, such as Ollama, as its engine. That server then occupies the GPU.
    pub has_adopted_engine: bool,
    /// Whether the node runs no engine of its own, which it reports as a KV budget of zero.
    pub lacks_engine: bool,
    /// Whether other nodes can fetch weights from this one.
    pub serves: bool,
    /// Whether the node is beyond the coordinator's LAN.
    pub is_far: bool,
    /// See [`StoreListing::hub_models`].
    pub hub_models: BTreeSet<ModelName>,
    /// See [`NodeFacts::uses_hub`].
    pub uses_hub: bool,
    pub audience: Audience,
    /// Free bytes on the disk that holds the node's models.
    pub disk_free: Option<u64>,
    /// Whether the node cannot use the folder of its models, as while an external disk is away.
    pub lacks_folder: bool,
    /// See [`StoreListing::unreadable`].
    pub unreadable: BTreeSet<ModelName>,
    /// Whether the node's self-test has found wrong values in a block that every model uses. Other wrong blocks show as
    /// failed loads.
    pub computes_wrongly: bool,
    /// Digests of weights that came from a path or a private repository: its own, and any that the cluster has yet to store.
    pub unpublished: BTreeSet<String>,
    /// Whether the cluster's settings allow recently requested models to be copied to this node automatically.
    pub copy_on_demand: bool,
    /// The model whose weights the node is fetching.
    pub copying: Option<ModelName>,
    /// See [`NodeFacts::interrupted_copies`].
    pub interrupted_copies: BTreeSet<ModelName>,
    /// Models that were deleted from the node's disk since it connected.
    pub removed: BTreeSet<ModelName>,
    /// Models that are loaded and can serve requests.
    pub loaded: BTreeSet<ModelName>,
    /// Loaded models that take no memory until their next request.
    pub dormant: BTreeSet<ModelName>,
    /// See [`NodeFacts::without_room_to_wake`].
    pub without_room_to_wake: BTreeSet<ModelName>,
    /// Loaded models with running or waiting requests.
    pub busy: BTreeSet<ModelName>,
    /// Loaded models whose requests wait for a slot.
    pub queued: BTreeSet<ModelName>,
    pub batch_slots: u32,
    /// Usable contexts of the loaded models, in tokens.
    pub contexts: BTreeMap<ModelName, u32>,
    /// Recent use of each model on the node. See [`NodeFacts::uses`].
    pub uses: BTreeMap<ModelName, ModelUse>,
    /// Whether the engine has cached prefixes in memory.
    pub has_cached_kv: bool,
    /// Assigned models that the node failed to copy or load.
    pub failed: BTreeSet<ModelName>,
    /// Models that recently failed to load, even if no longer assigned to the node. See [`NodeFacts::failed_loads`].
    pub failed_loads: BTreeSet<ModelName>,
    /// Recent energy use per token, in joules.
    pub joules_per_token: Option<f32>,
    pub thermal: Option<Thermal>,
    /// The machine's power source.
    pub supply: Option<Supply>,
    /// Whether the machine is in low power mode.
    pub low_power: Option<bool>,
    /// Whether the machine's user is keeping it busy with a build, a video or a call.
    pub occupied: bool,
    pub report_age: ReportAge,
    pub illness: Option<Illness>,
}

/// The data that a coordinator has received over its connection to a node.
#[derive(Debug, Clone, Copy)]
pub struct NodeSessionView<'a> {
    pub is_far: bool,
    pub report: &'a NodeReport,
    pub report_age: ReportAge,
    pub facts: &'a NodeFacts,
    /// The node's memory capacity, once it has reported it.
    pub capacity: Option<&'a NodeCapacity>,
    pub stored: &'a [ModelRecord],
    pub store: &'a StoreListing,
    pub removed: &'a BTreeSet<ModelName>,
    pub progress: &'a [ModelProgress],
    pub disk_free: Option<u64>,
    pub audience: Audience,
    pub joules_per_token: Option<f32>,
    /// The coordinator's setting `placement.copy_on_demand`.
    pub copy_on_demand: bool,
}

impl NodeInventory {
    /// Whether the node has a readable copy. `stored` also lists unreadable copies, which may still be loaded.
    pub(crate) fn keeps(&self, model: &ModelRecord) -> bool {
        self.can_read(&model.name) && self.stored.iter().any(|own| own.is_same_version(model))
    }

    pub(crate) fn can_read(&self, model: &ModelName) -> bool {
        !self.lacks_folder && !self.unreadable.contains(model)
    }

    pub fn spares_battery(&self, role: MachineRole) -> bool {
        role == MachineRole::Laptop && self.supply == Some(Supply::Battery)
    }

    pub fn vitals(&self, model: &ModelName) -> Vitals {
        Vitals {
            report_age: self.report_age,
            illness: self.illness,
            lacks_room_to_wake: self.without_room_to_wake.contains(model),
        }
    }

    /// Whether a model's weights are in the node's memory now.
    pub(crate) fn is_resident(&self, model: &ModelName) -> bool {
        self.loaded.contains(model) && !self.dormant.contains(model)
    }

    /// Whether the node is copying a model, or waits for a source to go on with that.
    pub fn has_begun_copy(&self, model: &ModelName) -> bool {
        self.copying.as_ref() == Some(model) || self.interrupted_copies.contains(model)
    }

    /// Builds the planner's input for one node. Coordinators and the simulator share this code.
    pub fn of(session: NodeSessionView<'_>) -> Self {
        let NodeSessionView { report, facts, store, .. } = session;
        let machine = &report.machine;
        let conditions = &machine.conditions;
        let activity = &conditions.activity;
        let works = [activity.indexing, activity.video, activity.capture];
        let backend = report.engine.as_ref().map(|engine| engine.build.backend.as_str());
        let copy = session.progress.iter().find(|progress| progress.is_copy);
        let models_with = |holds: fn(&LoadedModel) -> bool| {
            let models = report.engine.iter().flat_map(|engine| &engine.models);
            models.filter(|(_, model)| holds(model)).map(|(name, _)| name.clone()).collect()
        };

        let mut node = Self {
            stored: session.stored.to_vec(),
            versions: store.versions.clone(),
            serves: true,
            is_far: session.is_far,
            hub_models: store.hub_models.clone(),
            uses_hub: facts.uses_hub,
            audience: session.audience,
            disk_free: session.disk_free,
            lacks_folder: store.folder_problem.is_some(),
            unreadable: store.unreadable.clone(),
            unpublished: store.unpublished.clone(),
            computes_wrongly: facts
                .selftest_problem
                .iter()
                .any(|found| found.effect == SelftestEffect::BarsAllModels),
            copy_on_demand: session.copy_on_demand,
            copying: copy.map(|progress| progress.model.clone()),
            interrupted_copies: facts.interrupted_copies.clone(),
            removed: session.removed.clone(),
            memory_total: machine.memory_total.value().map(|bytes| bytes.get()),
            memory_available: machine.memory_available.value().map(|bytes| bytes.get()),
            pressure: machine.pressure.value().map(|percent| percent.get()),
            kv_budget: report.kv_budget_bytes,
            has_automatic_budget: false,
            gpu_limit: None,
            has_dedicated_gpu: backend == Some("cuda"),
            lacks_engine: report.kv_budget_bytes == 0,
            has_adopted_engine: backend == Some(ADOPTED_BACKEND),
            dequantizes: report.dequantizes,
            loaded: models_with(|_| true),
            dormant: facts.dormant.clone(),
            without_room_to_wake: facts.without_room_to_wake.clone(),
            busy: models_with(|model| model.running > 0 || model.waiting > 0),
            queued: models_with(|model| model.waiting > 0),
            batch_slots: report.engine.as_ref().map_or(0, batch_slots),
            contexts: BTreeMap::new(),
            uses: facts.uses.clone(),
            has_cached_kv: false,
            failed: report.failed.iter().cloned().collect(),
            failed_loads: facts.failed_loads.clone(),
            joules_per_token: session.joules_per_token,
            thermal: machine.thermal.value(),
            supply: conditions.supply.value(),
            low_power: conditions.low_power.value(),
            occupied: works.iter().any(|reading| reading.value() == Some(true)),
            report_age: session.report_age,
            illness: facts.illness,
        };
        if let Some(capacity) = session.capacity {
            node.apply_capacity(capacity);
        }
        node
    }

    pub(crate) fn gpu(&self) -> Option<GpuLimit> {
        let bytes = self.gpu_limit?;
        Some(if self.has_dedicated_gpu { GpuLimit::Dedicated(bytes) } else { GpuLimit::Unified(bytes) })
    }

    /// Adds the reported capacity. Cached prefixes count as available memory, because a load evicts them.
    pub fn apply_capacity(&mut self, capacity: &NodeCapacity) {
        self.has_cached_kv = capacity.evictable() > 0;
        self.contexts = capacity.engine.as_ref().map_or_default(|engine| engine.contexts.clone());
        let Some(total) = self.memory_total.filter(|_| !self.lacks_engine) else {
            return;
        };
        self.has_automatic_budget = capacity.is_automatic;
        self.gpu_limit = capacity.gpu_limit;
        if capacity.is_automatic {
            self.kv_budget = kv_floor(total);
        }
        let with_cache = |available: u64| available.saturating_add(capacity.evictable()).min(total);
        self.memory_available = self.memory_available.map(with_cache);
    }
}
