//! Commands for models: storing and choosing them, their settings, and their placement on nodes.

pub(crate) mod advice;
pub(crate) mod aliases;
pub(crate) mod first_model;
pub(crate) mod plan;
pub(crate) mod sampling;
pub(crate) mod stop;
pub(crate) mod store;
pub(crate) mod truncate;
