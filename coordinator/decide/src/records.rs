//! The parts of the replicated state, as they are stored. They know neither the whole state nor commands.

pub mod audit;
pub(crate) mod batch_jobs;
pub(crate) mod batches;
pub mod clouds;
pub mod gate_rules;
pub(crate) mod gates;
pub mod keys;
pub(crate) mod lease;
pub(crate) mod membership;
pub(crate) mod names;
pub mod offload;
pub mod placement;
pub(crate) mod recent;
pub(crate) mod reply;
pub mod sets;
pub(crate) mod versions;
