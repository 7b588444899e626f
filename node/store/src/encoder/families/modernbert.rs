//! ModernBERT (Warner et al., 2024): norms first, rotary positions, a gated MLP, and windows in most layers.

use serde_json::{Value, json};

use super::fields;
use crate::config::DecoderConfig;
use crate::config_error::ConfigError;
use crate::encoder::bidirectional::{
    BidirectionalConfig, EncoderActivation, EncoderNames, NormKind, NormNames, UpNames,
};

/// Keys that are read, or that do not matter to an encoder.
pub(super) const KEYS: &str = "classifier_activation global_attn_every_n_layers global_rope_theta \
    local_attention local_rope_theta norm_bias sparse_pred_ignore_index sparse_prediction";

const NAMES: EncoderNames = EncoderNames {
    words: "embeddings.tok_embeddings",
    embedding_norm: Some("embeddings.norm"),
    relative_bias: None,
    final_norm: Some("final_norm"),
    layers: "layers",
    qkv: &["attn.Wqkv"],
    qk_norms: None,
    out: "attn.Wo",
    attention_norms: NormNames::of_input("attn_norm"),
    up: UpNames::Gated(&["mlp.Wi"]),
    down: "mlp.Wo",
    mlp_norms: NormNames::of_input("mlp_norm"),
};

pub(super) fn resolve(json: &Value) -> Result<(DecoderConfig, BidirectionalConfig), ConfigError> {
    let fixed =
        [("is_causal", json!(false)), ("causal_mask", json!(false)), ("partial_rotary_factor", json!(1))];
    fields::check_fixed(json, &fixed)?;
    fields::check_rope(&json["rope_scaling"], &["default"])?;
    let pooling = &json["classifier_pooling"];
    if !matches!(pooling.as_str(), None | Some("cls" | "mean")) {
        return Err(fields::unsupported("classifier_pooling", pooling));
    }
    let activation = |key: &str| fields::activation(json, key, EncoderActivation::Gelu);
    let blocks = BidirectionalConfig {
        names: &NAMES,
        norm: NormKind::Layer { has_bias: json["norm_bias"] == true },
        activation: activation("hidden_activation")?,
        position_table: None,
        type_vocab_size: 0,
        head_activation: Some(activation("classifier_activation")?),
    };
    let global_theta = theta(json, "full_attention", "global_rope_theta", 160_000.0)?;
    // Null means the global base, in the releases of transformers that write it.
    let local_default = match json.get("local_rope_theta") {
        Some(_) => global_theta,
        None => 10_000.0,
    };
    let heads = fields::count(json, "num_attention_heads")?.unwrap_or(1).max(1);
    let hidden = fields::count(json, "hidden_size")?.unwrap_or(0);
    if !hidden.is_multiple_of(heads) {
        return Err("hidden_size is not a multiple of num_attention_heads".into());
    }
    let own = json!({
        // Gemma 3's fields describe layers with windows and their own rotary base.
        "model_type": "gemma3_text",
        "num_key_value_heads": heads,
        "head_dim": hidden / heads,
        "query_pre_attn_scalar": hidden / heads,
        "rms_norm_eps": fields::positive(json, &["norm_eps"], 1e-5)?,
        "max_position_embeddings": fields::count(json, "max_position_embeddings")?.unwrap_or(8192),
        "layer_types": layer_types(json)?,
        "sliding_window": fields::count(json, "local_attention")?.unwrap_or(128),
        "rope_theta": global_theta,
        "rope_local_base_freq": theta(json, "sliding_attention", "local_rope_theta", local_default)?,
    });
    Ok((fields::shape(json, own)?, blocks))
}

/// The rotary base of a type of layers, from `rope_parameters` or from the key of older files.
fn theta(json: &Value, layer_type: &str, older_key: &str, default: f64) -> Result<f64, ConfigError> {
    let rope = &json["rope_parameters"][layer_type];
    fields::check_rope(rope, &["default"])?;
    Ok(fields::positive(rope, &["rope_theta"], fields::positive(json, &[older_key], default)?)?)
}

fn layer_types(json: &Value) -> Result<Value, String> {
    if let Some(types) = fields::first(json, &["layer_types"]) {
        return Ok(types.clone());
    }
    let every = fields::count(json, "global_attn_every_n_layers")?.unwrap_or(3);
    let layers = fields::count(json, "num_hidden_layers")?.unwrap_or(0).min(1024);
    let of_layer =
        |layer: u32| if layer.is_multiple_of(every) { "full_attention" } else { "sliding_attention" };
    Ok((0..layers).map(of_layer).collect())
}
