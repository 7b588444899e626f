//! The memory that weights leave for KV and steps, and MLX's unused buffers.

use std::collections::BTreeMap;

use pomona_common::machine::capacity::{EngineCapacity, MemoryBudget, kv_floor};
use pomona_common::{EngineKnobs, ModelName};
use pomona_sched::{PrefillCost, RowCost, Scheduler, usable_context};

use crate::runtime::backend::Backend;
use crate::runtime::memory::{BudgetRule, GpuMemory};
use crate::worker::models::Models;

type Contexts = BTreeMap<ModelName, u32>;

#[derive(Debug, Clone, Copy)]
pub(crate) struct Budget {
    rule: BudgetRule,
    gpu: Option<GpuMemory>,
    /// Share of the usual budget, which the node lowers for a while after a lack of memory.
    percent: u32,
}

impl Budget {
    pub(crate) fn new(backend: &Backend) -> Self {
        let rule = BudgetRule::Fixed(EngineKnobs::default().kv_budget_bytes);
        Self { rule, gpu: GpuMemory::of(backend), percent: 100 }
    }

    /// Derives the budget from so many bytes of RAM from now on.
    pub(crate) fn make_automatic(&mut self, memory: u64) {
        self.rule = BudgetRule::Automatic { memory };
    }

    /// Sets the bytes for KV, unless the budget is automatic.
    pub(crate) fn set_fixed_bytes(&mut self, kv_bytes: u64) {
        if let BudgetRule::Fixed(bytes) = &mut self.rule {
            *bytes = kv_bytes;
        }
    }

    pub(crate) fn set_share(&mut self, percent: u32) {
        self.percent = percent;
    }

    /// The budget beside so many bytes of weights.
    pub(crate) fn beside(&self, weights: u64) -> MemoryBudget {
        let floor = match self.rule {
            BudgetRule::Automatic { memory } => kv_floor(memory),
            BudgetRule::Fixed(_) => 0,
        };
        self.usual(weights).share(self.percent, floor)
    }

    /// The same without a temporary share. Contexts and lasting choices follow from this one.
    fn usual(&self, weights: u64) -> MemoryBudget {
        self.rule.budget(self.gpu, weights)
    }

    /// The room for another model beside `loaded` bytes of weights.
    pub(crate) fn room(&self, loaded: u64) -> Room {
        Room { budget: *self, loaded }
    }

    /// Wires `loaded` bytes of weights. MLX fills the wired limit from all its buffers, so unused ones are freed first.
    pub(crate) fn wire(&self, loaded: u64) {
        crate::runtime::device::synchronize();
        let _ = mlx_rs::memory::clear_cache();
        if let Some(gpu) = self.gpu {
            gpu.wire(loaded);
        }
    }

    pub(crate) fn capacity(&self, weights: u64, models: &Models, scheduler: &Scheduler) -> EngineCapacity {
        EngineCapacity {
            budget: self.beside(weights),
            gpu_limit: self.gpu.map(|gpu| gpu.bytes),
            cached: scheduler.kv_allocated() - scheduler.kv_running() + scheduler.reserve(),
            peak: mlx_rs::memory::peak_memory().unwrap_or(0) as u64,
            contexts: contexts(self.usual(weights), models, scheduler),
        }
    }

    /// The contexts that a share makes shorter; `None` with the whole budget.
    pub(crate) fn limited_contexts(
        &self,
        weights: u64,
        models: &Models,
        scheduler: &Scheduler,
    ) -> Option<Contexts> {
        (self.percent < 100).then(|| {
            let usual = contexts(self.usual(weights), models, scheduler);
            let mut limited = contexts(self.beside(weights), models, scheduler);
            limited.retain(|model, context| usual.get(model) > Some(context));
            limited
        })
    }
}

fn contexts(budget: MemoryBudget, models: &Models, scheduler: &Scheduler) -> Contexts {
    let mut contexts = BTreeMap::new();
    for (model, _) in models.weights() {
        let of_input = models.encoder_config(model).map_or(u32::MAX, |config| config.spec.max_tokens);
        if let Some(context) = scheduler.context_within(model, budget.kv) {
            contexts.insert(model.clone(), context.min(of_input));
        }
    }
    contexts
}

/// Gives a budget, with the other knobs, to the scheduler and the models.
pub(crate) fn apply(
    budget: MemoryBudget,
    knobs: EngineKnobs,
    models: &mut Models,
    scheduler: &mut Scheduler,
) {
    scheduler.set_scratch(budget.scratch);
    for (_, lane) in models.lanes_mut() {
        lane.decoder.backend.max_dequantized_bytes = PrefillCost::max_context_bytes(budget.scratch);
    }
    scheduler.set_knobs(EngineKnobs { kv_budget_bytes: budget.kv, ..knobs });
}

/// The memory for a model that is about to be loaded.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Room {
    budget: Budget,
    /// Bytes of the other models.
    loaded: u64,
}

impl Room {
    /// Checks that weights of this size leave room for a sequence.
    pub(crate) fn check(self, cost: RowCost, weights: u64) -> anyhow::Result<()> {
        let Budget { rule, gpu, .. } = self.budget;
        rule.check(gpu, cost, weights, self.loaded).map_err(anyhow::Error::msg)
    }

    /// The longest context beside weights of this size; 0 if they do not fit.
    pub(crate) fn context(self, cost: RowCost, weights: u64) -> u32 {
        if self.check(cost, weights).is_err() {
            return 0;
        }
        usable_context(cost, self.budget.usual(weights + self.loaded).kv)
    }
}

/// MLX's cache of freed buffers, which is returned to the system before the next step when much has been freed.
#[derive(Debug, Default)]
pub(crate) struct Buffers {
    has_unused: bool,
}

impl Buffers {
    pub(crate) fn note_unused(&mut self) {
        self.has_unused = true;
    }

    pub(crate) fn free_unused(&mut self) {
        if std::mem::take(&mut self.has_unused) {
            let _ = mlx_rs::memory::clear_cache();
        }
    }
}
