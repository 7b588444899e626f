//! Gemma 4: Gemma 3 with other heads in global layers, shared keys, embeddings by layer, and experts.

use serde_json::{Value, json};

use super::{Family, gemma3};
use crate::config::fields::{Fields, attention_scale, set_defaults};
use crate::config::{BidirectionalLayers, DecoderConfig, Gemma4, per_layer, rope};
use crate::config_error::ConfigError;
use crate::layers::{Raw, number};

pub(super) const FAMILY: Family = Family {
    model_types: &["gemma4_text", "gemma4", "gemma4_unified", "gemma4_unified_text"],
    example: "mlx-community/gemma-4-e4b-it-4bit",
    prepare,
    resolve,
    activations: &["gelu_pytorch_tanh"],
    keys: &[
        "attention_k_eq_v",
        "enable_moe_block",
        "expert_intermediate_size",
        "num_experts",
        "num_kv_shared_layers",
    ],
    fixed: &[
        gemma3::UNSCALED_WINDOWS,
        ("global_partial_rotary_factor", "0.25"),
        ("use_bidirectional_attention", "\"vision\""),
        ("use_bidirectional_attention", "false"),
    ],
    ..Family::USUAL
};

fn prepare(json: &mut Value) {
    if json["model_type"] != "gemma4_text" {
        return;
    }
    let defaults = json!({
        "num_attention_heads": 8, "num_key_value_heads": 1, "head_dim": 256, "global_head_dim": 512, "vocab_size": 262_144,
        "rms_norm_eps": 1e-6, "max_position_embeddings": 131_072, "rope_local_base_freq": 1e4,
        "sliding_window": 512, "sliding_window_pattern": 5, "num_kv_shared_layers": 20, "hidden_size_per_layer_input": 256,
        "final_logit_softcapping": 30.0,
    });
    set_defaults(json, defaults);
}

fn resolve(fields: &Fields<'_>) -> Result<DecoderConfig, ConfigError> {
    let raw = fields.raw;
    let usual = gemma3::resolve(fields)?;
    // The factor applies only to layers with global attention.
    let rotary_factor = fields.rotary_factor(0.25);
    let mut config = DecoderConfig {
        rope_theta: rope::theta(fields.rope()).unwrap_or(1e6),
        bidirectional_images: bidirectional_layers(fields.json),
        attention_scale: attention_scale(1.0, usual.rope_scaling),
        gemma4: Some(gemma4(raw, usual.head_dim, rotary_factor)?),
        softcap: raw.final_logit_softcapping,
        rotary_dim: usual.head_dim,
        experts: match raw.enable_moe_block {
            Some(true) => Some(fields.experts()?),
            _ => None,
        },
        ..usual
    };
    per_layer::apply(&mut config, &fields.json["per_layer_config"], rotary_factor)?;
    Ok(config)
}

fn bidirectional_layers(json: &Value) -> BidirectionalLayers {
    let is_unified = matches!(json["model_type"].as_str(), Some("gemma4_unified" | "gemma4_unified_text"));
    let setting = json.get("use_bidirectional_attention");
    match setting.map_or(is_unified, |setting| setting == "vision") {
        true if is_unified => BidirectionalLayers::All,
        true => BidirectionalLayers::Windowed,
        false => BidirectionalLayers::None,
    }
}

/// `part` of a head is rotated in layers with global attention.
fn gemma4(raw: &Raw, head_dim: u32, part: f32) -> Result<Gemma4, String> {
    let global_head_dim = number("global_head_dim", raw.global_head_dim.or(Some(head_dim)), 1024)?;
    let keys_are_values = raw.attention_k_eq_v.unwrap_or(false);
    let kv_heads = raw.num_key_value_heads;
    let global_kv_heads = raw.num_global_key_value_heads.filter(|_| keys_are_values).or(kv_heads);
    let sharing_layers = raw.num_kv_shared_layers.unwrap_or(0);
    if sharing_layers > 0 && sharing_layers >= raw.num_hidden_layers {
        return Err("num_kv_shared_layers leaves no layer with keys of its own".into());
    }
    Ok(Gemma4 {
        global_head_dim,
        global_kv_heads: number("num_global_key_value_heads", global_kv_heads, 1024)?,
        global_rotary_dim: (global_head_dim as f32 * part) as u32,
        keys_are_values,
        sharing_layers,
        has_wide_mlps: raw.use_double_wide_mlp.unwrap_or(true),
        input_width: raw.hidden_size_per_layer_input.unwrap_or(0).min(1 << 16),
        input_vocab: raw.vocab_size_per_layer_input.unwrap_or(raw.vocab_size),
    })
}
