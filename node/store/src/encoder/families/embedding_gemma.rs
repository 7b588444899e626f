//! EmbeddingGemma: the layers of Gemma 3, with attention in both directions.

use serde_json::{Value, json};

use super::fields;
use crate::config::DecoderConfig;
use crate::config_error::ConfigError;
use crate::encoder::bidirectional::{
    BidirectionalConfig, EncoderActivation, EncoderNames, NormKind, NormNames, UpNames,
};

/// Keys that are read, or that do not matter to an encoder.
pub(super) const KEYS: &str = "final_logit_softcapping use_bidirectional_attention";

const NAMES: EncoderNames = EncoderNames {
    words: "embed_tokens",
    embedding_norm: None,
    relative_bias: None,
    final_norm: Some("norm"),
    layers: "layers",
    qkv: &["self_attn.q_proj", "self_attn.k_proj", "self_attn.v_proj"],
    qk_norms: Some(["self_attn.q_norm", "self_attn.k_norm"]),
    out: "self_attn.o_proj",
    attention_norms: NormNames {
        output: Some("post_attention_layernorm"),
        ..NormNames::of_input("input_layernorm")
    },
    up: UpNames::Gated(&["mlp.gate_proj", "mlp.up_proj"]),
    down: "mlp.down_proj",
    mlp_norms: NormNames {
        output: Some("post_feedforward_layernorm"),
        ..NormNames::of_input("pre_feedforward_layernorm")
    },
};
/// Keys that mean the same as in a chat model.
const DECODER_KEYS: [&str; 13] = [
    "model_type",
    "num_key_value_heads",
    "head_dim",
    "query_pre_attn_scalar",
    "rms_norm_eps",
    "max_position_embeddings",
    "layer_types",
    "sliding_window",
    "sliding_window_pattern",
    "rope_theta",
    "rope_local_base_freq",
    "rope_parameters",
    "rope_scaling",
];

pub(super) fn resolve(json: &Value) -> Result<(DecoderConfig, BidirectionalConfig), ConfigError> {
    let fixed = [("attn_logit_softcapping", Value::Null), ("partial_rotary_factor", json!(1))];
    fields::check_fixed(json, &fixed)?;
    let ropes = &json["rope_parameters"];
    for of_full_attention in [&json["rope_scaling"], ropes, &ropes["full_attention"]] {
        fields::check_rope(of_full_attention, &["default", "linear"])?;
    }
    fields::check_rope(&ropes["sliding_attention"], &["default"])?;
    let blocks = BidirectionalConfig {
        names: &NAMES,
        norm: NormKind::Gemma,
        activation: fields::activation(json, "hidden_activation", EncoderActivation::GeluTanh)?,
        position_table: None,
        type_vocab_size: 0,
        head_activation: None,
    };
    let mut own = json!({ "head_dim": 256 });
    for key in DECODER_KEYS {
        if let Some(value) = fields::first(json, &[key]) {
            own[key] = value.clone();
        }
    }
    Ok((fields::shape(json, own)?, blocks))
}
