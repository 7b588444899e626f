//! The temporary limits that a node has set itself after failures of its GPU, as it reports them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::id::ModelName;

/// Never rename a field in it: the names are on the wire.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct GpuLimits {
    pub lengths: BTreeMap<ModelName, LengthLimit>,
    pub memory: Option<MemoryLimit>,
}

/// A bound on one model's prompts. The model's context stays as it is, so that no client keeps the bound.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LengthLimit {
    /// Prompts of so many tokens, or more, are refused.
    pub tokens: u32,
    pub left_s: u64,
}

/// A smaller budget for KV caches and scratch memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemoryLimit {
    /// Share of the usual budget.
    pub percent: u32,
    pub left_s: u64,
}

impl GpuLimits {
    pub fn is_empty(&self) -> bool {
        self.lengths.is_empty() && self.memory.is_none()
    }

    /// The context by which requests for a model are routed and admitted, given the one that its memory allows.
    pub fn bounded(&self, model: &ModelName, context: Option<u32>) -> Option<u32> {
        let bound = self.lengths.get(model).map(|limit| limit.tokens);
        bound.into_iter().chain(context).min()
    }

    /// Describes each limit in a clause about the node.
    pub fn clauses(&self) -> impl Iterator<Item = String> {
        let lengths = self.lengths.iter().map(|(model, LengthLimit { tokens, left_s })| {
            let minutes = left_s.div_ceil(60);
            format!("its GPU failed at a long prompt, so it refuses {tokens} tokens or more for {model} during the next {minutes} min")
        });
        let memory = self.memory.map(|MemoryLimit { percent, left_s }| {
            let minutes = left_s.div_ceil(60);
            format!("its GPU ran out of memory, so its KV budget is {percent} % of the usual one during the next {minutes} min")
        });

        lengths.chain(memory)
    }
}
