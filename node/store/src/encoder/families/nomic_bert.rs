//! nomic-embed-text (Nussbaum et al., 2024): a BERT with rotary positions and a gated MLP.

use serde_json::{Value, json};

use super::fields;
use crate::config::DecoderConfig;
use crate::config_error::ConfigError;
use crate::encoder::bidirectional::{
    BidirectionalConfig, EncoderActivation, EncoderNames, NormKind, NormNames, UpNames,
};

/// Keys that are read, or that do not matter to an encoder.
pub(super) const KEYS: &str = "activation_function qkv_proj_bias reorder_and_upcast_attn rotary_emb_base \
    rotary_emb_fraction rotary_scaling_factor scale_attn_weights summary_activation";

const NAMES: EncoderNames = EncoderNames {
    words: "embeddings.word_embeddings",
    embedding_norm: Some("emb_ln"),
    relative_bias: None,
    final_norm: None,
    layers: "encoder.layers",
    qkv: &["attn.Wqkv"],
    qk_norms: None,
    out: "attn.out_proj",
    attention_norms: NormNames::of_sum("norm1"),
    up: UpNames::Gated(&["mlp.fc12", "mlp.fc11"]),
    down: "mlp.fc2",
    mlp_norms: NormNames::of_sum("norm2"),
};
/// Keys of transformers, and those of the makers' own code.
const SIZES: [[&str; 2]; 4] = [
    ["hidden_size", "n_embd"],
    ["intermediate_size", "n_inner"],
    ["num_hidden_layers", "n_layer"],
    ["num_attention_heads", "n_head"],
];
const TRAINED_POSITIONS: u32 = 2048;

pub(super) fn resolve(json: &Value) -> Result<(DecoderConfig, BidirectionalConfig), ConfigError> {
    let fixed = [
        ("moe_every_n_layers", json!(0)),
        ("causal", json!(false)),
        ("prenorm", json!(false)),
        ("parallel_block", json!(false)),
        ("norm_mlp", json!(false)),
        ("use_rms_norm", json!(false)),
        ("num_heads_kv", Value::Null),
        ("partial_rotary_factor", json!(1)),
        ("rotary_emb_fraction", json!(1)),
        ("rotary_emb_interleaved", json!(false)),
        ("rotary_emb_scale_base", Value::Null),
        ("scale_attn_weights", json!(true)),
        ("scale_attn_by_inverse_layer_idx", json!(false)),
    ];
    fields::check_fixed(json, &fixed)?;
    let blocks = BidirectionalConfig {
        names: &NAMES,
        norm: NormKind::Layer { has_bias: true },
        activation: activation(json)?,
        position_table: None,
        type_vocab_size: fields::token_types(json, 0)?,
        head_activation: None,
    };
    // Dynamic scaling begins beyond the trained positions, where the context ends.
    let rope = fields::first(json, &["rope_parameters", "rope_scaling"]).unwrap_or(&Value::Null);
    fields::check_rope(rope, &["default", "dynamic"])?;
    let theta = fields::positive(json, &["rope_theta", "rotary_emb_base"], 1000.0)?;
    let mut own = json!({
        "head_dim": json["head_dim"],
        "rms_norm_eps": fields::positive(json, &["layer_norm_eps", "layer_norm_epsilon"], 1e-12)?,
        "max_position_embeddings": context(json)?,
        "rope_theta": fields::positive(rope, &["rope_theta"], theta)?,
    });
    for keys in SIZES {
        if let Some(size) = fields::first(json, &keys) {
            own[keys[0]] = size.clone();
        }
    }
    Ok((fields::shape(json, own)?, blocks))
}

fn activation(json: &Value) -> Result<EncoderActivation, ConfigError> {
    let named = &json["activation_function"];
    let of_makers = match named.as_str() {
        None | Some("swiglu") => EncoderActivation::Silu,
        Some("geglu") => EncoderActivation::Gelu,
        Some(_) => return Err(fields::unsupported("activation_function", named)),
    };
    fields::activation(json, "hidden_act", of_makers)
}

fn context(json: &Value) -> Result<u32, String> {
    let named =
        [fields::count(json, "max_position_embeddings")?, fields::count(json, "max_trained_positions")?];
    let positions = fields::count(json, "n_positions")?.unwrap_or(TRAINED_POSITIONS);
    let trained = named.into_iter().flatten().min();
    Ok(trained.unwrap_or(positions.min(TRAINED_POSITIONS)))
}
