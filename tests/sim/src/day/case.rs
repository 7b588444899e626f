//! The parameters of one simulated day.

use crate::models::Agent;
use crate::policy::{Policy, Tuning};

#[derive(Debug, Clone, Copy)]
pub struct Case {
    pub policy: Policy,
    pub tuning: Tuning,
    pub agent: Agent,
    /// Aggregate load, percent of capacity.
    pub load: u32,
    pub seed: u64,
    /// Hours of the day that are run.
    pub hours: u64,
}
