//! Commands for models: storing and choosing them, their settings, and their placement on nodes.

pub(crate) mod advice;
pub(crate) mod aliases;
mod built_in;
pub(crate) mod first_model;
pub(crate) mod fit;
pub(crate) mod fleet;
mod hub_search;
pub(crate) mod losses;
pub(crate) mod plan;
pub(crate) mod sampling;
pub(crate) mod search;
mod shape;
pub(crate) mod stop;
pub(crate) mod store;
pub(crate) mod truncate;

/// A name without the tag with which Ollama's tools list every model; `None` if it has none.
fn untagged(text: &str) -> Option<&str> {
    text.strip_suffix(":latest")
}
