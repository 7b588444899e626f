//! What the leader sees of the connected nodes.

use std::collections::{BTreeMap, BTreeSet};

use pomona_common::machine::capacity::{GpuLimit, NodeCapacity, kv_floor};
use pomona_common::machine::conditions::Supply;
use pomona_common::machine::report::{ADOPTED_BACKEND, NodeReport, Thermal};
use pomona_common::model_versions::ModelVersions;
use pomona_common::protocol::model_use::ModelUse;
use pomona_common::protocol::node_facts::NodeFacts;
use pomona_common::{Audience, ModelName, ModelRecord, NodeId};

use pomona_routing::ReportAge;

pub type Inventory = BTreeMap<NodeId, NodeInventory>;

/// What one connected node says about itself. `None` is what it cannot tell.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct NodeInventory {
    pub stored: Vec<ModelRecord>,
    /// Empty for a node whose program is too old to update models.
    pub versions: BTreeMap<ModelName, ModelVersions>,
    /// Physical memory in bytes.
    pub memory_total: Option<u64>,
    /// Memory to be had without swapping, bytes.
    pub memory_available: Option<u64>,
    /// Memory pressure in percent.
    pub pressure: Option<f32>,
    /// Bytes reserved beside the weights: a configured KV budget, or the floor of an automatic one.
    pub kv_budget: u64,
    /// Whether further weights take memory from its KV budget.
    pub has_automatic_budget: bool,
    /// Bytes that its GPU can work with.
    pub gpu_limit: Option<u64>,
    /// Whether its GPU has memory of its own; unknown, and so false, while no engine runs.
    pub has_dedicated_gpu: bool,
    /// Whether its back end turns all weights into 32-bit floats.
    pub dequantizes: bool,
    /// Whether its engine is a server of another program.
    pub lent: bool,
    /// Whether it runs no engine of its own, which it reports as a KV budget of zero.
    pub lacks_engine: bool,
    /// Whether its version is too old for encoder models.
    pub lacks_encoders: bool,
    /// Whether it is too old for rerankers that answer `yes` or `no`.
    pub lacks_yes_no: bool,
    /// Whether the node is too old for models with an n-gram table.
    pub lacks_ngram_tables: bool,
    /// Whether its version would cut off the answers of a model that it has to replace.
    pub lacks_turns: bool,
    /// Whether it gives weights to other nodes.
    pub serves: bool,
    pub audience: Audience,
    /// Free bytes of the disk with its store.
    pub disk_free: Option<u64>,
    /// Whether the cluster's settings let models in demand be copied to it.
    pub copy_on_demand: bool,
    /// The model whose weights it is copying.
    pub copying: Option<ModelName>,
    /// Models that were deleted from its store since it connected.
    pub removed: BTreeSet<ModelName>,
    /// Models that answer there.
    pub loaded: BTreeSet<ModelName>,
    /// Of those, the ones that work on something.
    pub busy: BTreeSet<ModelName>,
    /// See [`NodeFacts::uses`].
    pub uses: Option<BTreeMap<ModelName, ModelUse>>,
    /// Whether its engine caches prefixes in memory.
    pub has_cached_kv: bool,
    /// Models that it was to load and could not.
    pub failed: BTreeSet<ModelName>,
    /// See [`NodeFacts::failed_loads`].
    pub failed_loads: BTreeSet<ModelName>,
    /// Joules that a token took there lately.
    pub joules_per_token: Option<f32>,
    pub thermal: Option<Thermal>,
    /// The machine's power source.
    pub supply: Option<Supply>,
    /// Whether it saves power.
    pub low_power: Option<bool>,
    /// Whether a person's own work keeps it busy: a build, video, a call.
    pub occupied: bool,
    pub report_age: ReportAge,
}

/// What a connected node says about its store.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct StoreInventory {
    pub stored: Vec<ModelRecord>,
    pub serves: bool,
    pub disk_free: Option<u64>,
}

impl NodeInventory {
    /// Whether its version would refuse the model's files.
    pub fn is_too_old_for(&self, model: &ModelRecord) -> bool {
        (self.lacks_encoders && !model.task().is_chat())
            || (self.lacks_yes_no && model.digests.is_yes_no())
            || (self.lacks_ngram_tables && model.digests.table_bytes().is_some())
    }

    /// What the last report says, with what is in the node's store.
    pub fn of(
        report: &NodeReport,
        report_age: ReportAge,
        store: StoreInventory,
        joules_per_token: Option<f32>,
    ) -> Self {
        let machine = &report.machine;
        let conditions = &machine.conditions;
        let activity = &conditions.activity;
        let backend = report.engine.as_ref().map(|engine| engine.build.backend.as_str());
        let mut loaded = BTreeSet::new();
        let mut busy = BTreeSet::new();
        for (name, model) in report.engine.iter().flat_map(|engine| &engine.models) {
            loaded.insert(name.clone());
            if model.running > 0 || model.waiting > 0 {
                busy.insert(name.clone());
            }
        }
        let works = [activity.indexing, activity.video, activity.capture];
        Self {
            stored: store.stored,
            versions: BTreeMap::new(),
            serves: store.serves,
            audience: Audience::Team,
            disk_free: store.disk_free,
            copy_on_demand: false,
            copying: None,
            removed: BTreeSet::new(),
            memory_total: machine.memory_total.value().map(|bytes| bytes.get()),
            memory_available: machine.memory_available.value().map(|bytes| bytes.get()),
            pressure: machine.pressure.value().map(|percent| percent.get()),
            kv_budget: report.kv_budget_bytes,
            has_automatic_budget: false,
            gpu_limit: None,
            has_dedicated_gpu: backend == Some("cuda"),
            lacks_engine: report.kv_budget_bytes == 0,
            lacks_encoders: false,
            lacks_yes_no: false,
            lacks_ngram_tables: false,
            lacks_turns: false,
            lent: backend == Some(ADOPTED_BACKEND),
            dequantizes: report.dequantizes,
            loaded,
            busy,
            uses: None,
            has_cached_kv: false,
            failed: report.failed.iter().cloned().collect(),
            failed_loads: BTreeSet::new(),
            joules_per_token,
            thermal: machine.thermal.value(),
            supply: conditions.supply.value(),
            low_power: conditions.low_power.value(),
            occupied: works.iter().any(|reading| reading.value() == Some(true)),
            report_age,
        }
    }

    pub(crate) fn gpu(&self) -> Option<GpuLimit> {
        let bytes = self.gpu_limit?;
        Some(if self.has_dedicated_gpu { GpuLimit::Dedicated(bytes) } else { GpuLimit::Unified(bytes) })
    }

    pub fn apply_facts(&mut self, facts: &NodeFacts) {
        self.uses.clone_from(&facts.uses);
        self.failed_loads.clone_from(&facts.failed_loads);
    }

    /// Adds what nodes report since protocol 18. Cached prefixes count as available, because a load evicts them.
    pub fn apply_capacity(&mut self, capacity: &NodeCapacity) {
        self.has_cached_kv = capacity.evictable() > 0;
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
