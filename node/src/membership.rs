//! Begins, checks and ends this machine's membership in a cluster: joining, being dialled, reaching coordinators, leaving,
//! and the end of a lease.

pub(crate) mod dial_back;
pub(crate) mod joining;
pub(crate) mod lease;
pub mod reach;
