//! The progress of a prompt's prefill, from the engine to clients and operators.

use serde::{Deserialize, Serialize};

use crate::id::ModelName;

/// Begins the comment that carries a [`PrefillProgress`] as JSON in a stream. Clients that do not know it skip it.
pub const PREFILL_COMMENT: &str = ": prefill ";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrefillProgress {
    /// Computed tokens; those of a running step count by its layers.
    pub done: u32,
    /// Tokens of the prompt that no cache had.
    pub tokens: u32,
    /// At the pace of this prefill so far; `None` until a token is done.
    pub left_ms: Option<u32>,
}

/// A prefill that runs on a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunningPrefill {
    pub model: ModelName,
    pub progress: PrefillProgress,
}

impl PrefillProgress {
    pub const fn is_complete(self) -> bool {
        self.done >= self.tokens
    }

    pub fn percent(self) -> u64 {
        (100 * u64::from(self.done) / u64::from(self.tokens.max(1))).min(100)
    }
}
