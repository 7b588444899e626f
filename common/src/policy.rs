//! What a cluster agrees on: classes, knobs, service levels, keys, clouds and plans.

pub mod alias;
pub mod callers;
pub mod class;
pub mod cloud;
pub mod effort;
pub mod fallback;
pub mod family_sampling;
pub mod gate;
pub mod key;
pub mod knobs;
pub mod plan;
pub mod role;
pub mod sampling;
pub mod sampling_defaults;
pub mod sampling_overrides;
pub mod shedding;
pub mod slo;
pub mod spending;
pub mod timeouts;
pub mod truncation;
pub mod versioned;
