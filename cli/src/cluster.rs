//! Commands for the cluster's members: adding, reaching, draining and removing nodes and coordinators.

mod connect;
pub(crate) mod coordinators;
pub(crate) mod cut_off;
pub(crate) mod departure;
pub(crate) mod dial;
mod forget_removals;
mod handover;
pub(crate) mod job_losses;
pub(crate) mod lan;
pub(crate) mod last_copies;
mod leases;
pub(crate) mod membership;
mod node_add;
pub(crate) mod node_commands;
pub(crate) mod revocation;
mod usage_copy;
