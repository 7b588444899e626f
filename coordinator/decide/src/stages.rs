//! Decides whether idle replicas prefill a prompt together, and which layers each one computes.
//!
//! A coordinator only guesses what is cached: it forgets at a restart, and engines evict. So it plans for a cold prompt,
//! and the engine compares what it restores with [`StagePlan::worth_below`] before any stage starts.

mod replicas;
mod split;
#[cfg(test)]
mod tests;

pub use replicas::{may_share, stage_request};
pub use split::{StageNode, StagePlan, StagePrompt, Unshared, plan_stages};
