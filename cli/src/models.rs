//! Commands for models: storing and choosing them, their settings, and their placement on nodes.

pub(crate) mod advice;
pub(crate) mod aliases;
mod built_in;
pub(crate) mod first_model;
pub(crate) mod fit;
mod fleet;
mod hub_search;
pub(crate) mod plan;
pub(crate) mod sampling;
pub(crate) mod search;
mod shape;
pub(crate) mod stop;
pub(crate) mod store;
pub(crate) mod truncate;
