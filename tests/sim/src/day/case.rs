//! The parameters of one simulated day.

use crate::models::Agent;
use crate::policy::{Policy, Rules, Tuning};

#[derive(Debug, Clone, Copy)]
pub struct Case {
    pub policy: Policy,
    pub tuning: Tuning,
    pub agent: Agent,
    /// For a day of coding agents on mixed chips.
    pub rules: Option<Rules>,
    /// Aggregate load, percent of capacity.
    pub load: u32,
    pub seed: u64,
    /// Hours of the day that are run.
    pub hours: u64,
}
