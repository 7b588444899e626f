//! A node's self-test that has not passed.

use serde::{Deserialize, Serialize};

use super::folder_problem::plausible_text;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SelftestProblem {
    pub effect: SelftestEffect,
    /// The worst check with its error, or why the test gave no result.
    pub found: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SelftestEffect {
    /// A block that every model uses is wrong.
    BarsAllModels,
    /// Only the models that use a wrong block are not loaded.
    BarsSomeModels,
    /// A block is wrong, but `engine.ignore_selftest` is set.
    Ignored,
    /// A near miss, an exception or a test without a result. Every model loads.
    Unclear,
}

impl SelftestProblem {
    pub fn keep_plausible(&mut self) {
        self.found = plausible_text(&self.found);
    }
}
