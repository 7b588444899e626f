//! Gemma 3: sliding windows, scaled embeddings, and norms after attention and MLP as well.

use serde_json::{Value, json};

use super::Family;
use crate::config::fields::{Fields, set_defaults};
use crate::config::{Activation, BidirectionalLayers, DecoderConfig};
use crate::config_error::ConfigError;

pub(super) const FAMILY: Family = Family {
    model_types: &["gemma3_text"],
    example: "mlx-community/gemma-3-4b-it-qat-4bit",
    prepare,
    resolve,
    activations: &["gelu_pytorch_tanh"],
    // With it the model embeds.
    keys: &["use_bidirectional_attention"],
    fixed: &[UNSCALED_WINDOWS],
    ..Family::USUAL
};

pub(super) const UNSCALED_WINDOWS: (&str, &str) =
    ("rope_parameters.sliding_attention.rope_type", "\"default\"");

fn prepare(json: &mut Value) {
    let defaults = json!({
        "num_attention_heads": 8, "num_key_value_heads": 4, "head_dim": 256, "vocab_size": 262_208,
        "rms_norm_eps": 1e-6, "max_position_embeddings": 131_072, "rope_theta": 1e6, "rope_local_base_freq": 1e4,
        "query_pre_attn_scalar": 256, "sliding_window": 4096, "sliding_window_pattern": 6,
    });
    set_defaults(json, defaults);
}

pub(super) fn resolve(fields: &Fields<'_>) -> Result<DecoderConfig, ConfigError> {
    Ok(DecoderConfig {
        bidirectional_images: BidirectionalLayers::All,
        tie_word_embeddings: None,
        qk_norm: true,
        activation: Activation::Gelu,
        is_gemma: true,
        ..fields.decoder_with_windows()?
    })
}
