//! Model folders as `mlx-community` publishes them: what may be opened, what it is, and how a
//! GGUF file becomes one. Every size that a file claims is checked before it is used.
//! [`blocks`] is the disk tier of the KV cache, and [`transfer`] moves its payloads between engines.
#![forbid(unsafe_code)]

pub mod blocks;
pub mod config;
mod config_gguf;
pub mod digest;
mod encoder;
pub mod error;
pub mod folder;
mod generation_config;
pub mod gguf;
pub mod header;
pub mod import;
mod layers;
pub mod manifest;
pub mod mtp;
pub mod names;
mod normalize;
pub mod preflight;
pub mod quantization;
mod quants;
pub mod text;
mod tokenizer_gguf;
pub mod transfer;
mod vet;

pub use config::{DecoderConfig, RopeScaling};
pub use encoder::{BertConfig, EncoderConfig, Pooling};
pub use error::StoreError;
pub use folder::{ModelFolder, TensorFile};
pub use generation_config::sampling_defaults;
pub use normalize::{ENCODER_SIDECARS, POOLING_FILE, PUBLISHED_POOLING_FILE, TEMPLATE_SIDECARS, normalize};
pub use quantization::{Packing, Quantization};
pub use text::text_bundle;

/// What to do about a model that the engine cannot follow.
const SUPPORTED_MODELS_HINT: &str = "docs/models.md lists the supported models";
