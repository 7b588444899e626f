//! Whole text models out of blocks and layers: decoders, encoders and draft models, and the loader of their weights.

pub mod decoder;
pub(crate) mod draft_model;
pub(crate) mod encoder;
pub mod loader;
