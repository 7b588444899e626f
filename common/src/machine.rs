//! What a machine is, and what it reports of itself.

pub mod awake;
pub mod capacity;
pub mod chip;
pub mod conditions;
pub mod description;
pub mod device_failure;
pub mod gate_counters;
pub mod gpu_limits;
pub mod launch_limits;
pub mod line;
pub mod plausible;
pub mod report;
pub mod selftest;
pub mod share;
pub mod speed;
pub mod tuning;
