//! The connected nodes: their sessions and latest reports, and what the planner and the ladder read of them.
//! None of it is replicated.

pub(crate) mod connected;
pub(crate) mod copy_orders;
pub(crate) mod fetch_orders;
pub(crate) mod health;
pub(crate) mod inventory;
pub(crate) mod model_updates;
pub(crate) mod operators;
pub(crate) mod order_book;
pub(crate) mod private_bases;
pub(crate) mod private_names;
pub(crate) mod readiness;
pub(crate) mod rented;
pub(crate) mod sessions;
pub(crate) mod snapshot;
pub(crate) mod status;
pub(crate) mod unpublished;
mod version_settings;
mod wanted_copies;
