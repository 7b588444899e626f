//! Model folders as `mlx-community` publishes them: what may be opened, what it is, and how a
//! GGUF file becomes one. Every size that a file claims is checked before it is used.
//! [`blocks`] is the disk tier of the KV cache, and [`transfer`] moves its payloads between engines.
#![forbid(unsafe_code)]

pub mod adapter;
pub mod backups;
pub mod blocks;
pub mod config;
mod config_error;
mod config_gguf;
pub mod digest;
mod encoder;
pub mod error;
mod fine_tune;
pub mod folder;
mod generation_config;
pub mod gguf;
pub mod git_lfs;
pub mod header;
pub mod import;
mod latent;
mod layer_kind;
mod layers;
mod limited;
pub mod links;
pub mod manifest;
mod modelfile;
pub mod mtp;
pub mod names;
pub mod ngram_table;
mod normalize;
pub mod preflight;
mod provenance;
mod python_json;
pub mod quantization;
mod quants;
mod template;
pub mod text;
mod tokenizer_gguf;
pub mod transfer;
mod vet;
pub mod vision;

pub use config::{DecoderConfig, LayerKind, RopeScaling};
pub use encoder::{DenseLayer, EncoderConfig, Pooling, bidirectional};
pub use error::StoreError;
pub use folder::ModelFolder;
pub use folder::leftovers::leftover_shards;
pub use folder::shards::INDEX as SHARD_INDEX;
pub use generation_config::sampling_defaults;
pub use header::TensorFile;
pub use latent::LatentConfig;
pub use modelfile::Modelfile;
pub use normalize::{
    ENCODER_SIDECARS, ENCODER_SUBFILES, TEMPLATE_SIDECARS, ignored_files, normalize, normalize_encoder,
};
pub use provenance::Provenance;
pub use quantization::{Packing, Quantization};
pub use text::text_bundle;
pub use vision::{VisionFolder, vision_spec};

/// What to do about a model that the engine cannot follow.
const SUPPORTED_MODELS_HINT: &str = "docs/reference/models.md lists the supported models";

/// Adds the way out to the refusal of an embedding model or reranker.
fn with_working_encoders(problem: &str) -> String {
    format!(
        "{problem}; sentence-transformers/all-MiniLM-L6-v2 works for embeddings, and \
         cross-encoder/ms-marco-MiniLM-L6-v2 for reranking"
    )
}
