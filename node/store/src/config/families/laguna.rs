//! Laguna: experts, and gated attention whose heads and rope differ between layers.

use serde::Deserialize;
use serde_json::{Value, json};

use super::Family;
use crate::config::attention::{check_length, positive};
use crate::config::fields::{Fields, set_defaults};
use crate::config::{
    AttentionConfig, DecoderConfig, ExpertsConfig, LayerAttention, OutputGate, RopeConfig, Routing,
};
use crate::config_error::ConfigError;
use crate::layers::number;

pub(super) const FAMILY: Family = Family {
    model_types: &["laguna"],
    example: "mlx-community/Laguna-XS-2.1-4bit",
    prepare,
    resolve,
    aliases: &[
        (".self_attn.g_proj.", ".self_attn.gate_proj."),
        (".mlp.gate.proj.", ".mlp.gate."),
        (".mlp.experts.e_score_correction_bias.", ".mlp.gate.e_score_correction_bias."),
    ],
    keys: &[
        "attention_factor",
        "gating",
        "gating_types",
        "mlp_layer_types",
        "moe_routed_scaling_factor",
        "moe_router_logit_softcapping",
        "moe_router_score_func",
        "num_attention_heads_per_layer",
        "qkv_bias",
        "swa_rope_parameters",
    ],
    fixed: &[
        ("moe_apply_router_weight_on_input", "false"),
        ("moe_router_use_sigmoid", "true"),
        ("norm_topk_prob", "true"),
        ("rope_style", "\"rotate-half\""),
        ("rope_traditional", "false"),
        ("swa_attention_sink_enabled", "false"),
    ],
    ..Family::USUAL
};

#[derive(Deserialize)]
struct Own {
    gating_types: Option<Vec<String>>,
    mlp_layer_types: Option<Vec<String>>,
    moe_routed_scaling_factor: Option<f32>,
    moe_router_logit_softcapping: Option<f32>,
    moe_router_score_func: Option<String>,
    num_attention_heads_per_layer: Option<Vec<u32>>,
}

fn prepare(json: &mut Value) {
    set_defaults(
        json,
        json!({
            "hidden_size": 2048, "intermediate_size": 8192, "num_hidden_layers": 40, "num_attention_heads": 48,
            "num_key_value_heads": 8, "head_dim": 128, "vocab_size": 100_352, "max_position_embeddings": 262_144,
            "rms_norm_eps": 1e-6, "sliding_window": 512, "num_experts": 256, "num_experts_per_tok": 8,
            "moe_intermediate_size": 512, "shared_expert_intermediate_size": 512, "mlp_only_layers": [0], "gating": true,
        }),
    );
}

fn resolve(fields: &Fields<'_>) -> Result<DecoderConfig, ConfigError> {
    let own: Own = fields.own()?;
    let usual = fields.decoder_with_listed_windows()?;
    let layers = layers(fields, &own, &usual)?;
    let most_heads = layers.iter().map(|layer| layer.heads).max();
    Ok(DecoderConfig {
        num_attention_heads: most_heads.unwrap_or(usual.num_attention_heads),
        qk_norm: true,
        attention_scale: (usual.head_dim as f32).powf(-0.5),
        attention: AttentionConfig {
            layers,
            gate: gate(&fields.json["gating"], &own)?,
            has_weightless_qk_norm: false,
        },
        experts: Some(experts(fields, &own, &usual)?),
        ..usual
    })
}

fn layers(fields: &Fields<'_>, own: &Own, usual: &DecoderConfig) -> Result<Vec<LayerAttention>, ConfigError> {
    let raw = fields.raw;
    let rope = |parameters: Option<&Value>| {
        let (theta, factor) = (raw.rope_theta.unwrap_or(1e4), raw.partial_rotary_factor.unwrap_or(1.0));
        RopeConfig::parse(parameters, theta, factor, usual.head_dim)
    };
    let of_windows = fields.json.get("swa_rope_parameters").filter(|own| own.is_object());
    let section = fields.rope_section();
    let of_windows = of_windows.or(section.map(|all| all.get("sliding_attention").unwrap_or(all)));
    let (full, windowed) = (rope(fields.rope())?, rope(of_windows)?);
    let name = "num_attention_heads_per_layer";
    let listed = own.num_attention_heads_per_layer.as_ref();
    if let Some(listed) = listed {
        check_length(name, listed, usual)?;
    }
    let layer = |layer: usize| -> Result<LayerAttention, ConfigError> {
        let heads = listed.map_or(usual.num_attention_heads, |listed| listed[layer]);
        if !number(name, Some(heads), 1024)?.is_multiple_of(usual.num_key_value_heads) {
            return Err(format!("{name} has {heads}, which is not a multiple of num_key_value_heads").into());
        }
        let rope = if usual.has_window(layer as u32) { windowed } else { full };
        Ok(LayerAttention { heads, rope: Some(rope) })
    };
    (0..usual.layer_kinds.len()).map(layer).collect()
}

fn gate(gating: &Value, own: &Own) -> Result<Option<OutputGate>, ConfigError> {
    let named = |name: &str| match name {
        "per-head" | "per_head" => Some(OutputGate::SoftplusByHead),
        "per-element" | "per_element" => Some(OutputGate::Softplus),
        _ => None,
    };
    let gate = match gating {
        Value::Bool(is_gated) => is_gated.then_some(OutputGate::SoftplusByHead),
        other => {
            let gate = other.as_str().and_then(named);
            Some(gate.ok_or_else(|| ConfigError::Unsupported(format!("gating {other} is not supported")))?)
        }
    };
    match own.gating_types.iter().flatten().find(|name| named(name) != gate) {
        Some(other) => Err(format!("gating_types has `{other}`, which differs from gating").into()),
        None => Ok(gate),
    }
}

fn experts(fields: &Fields<'_>, own: &Own, usual: &DecoderConfig) -> Result<ExpertsConfig, ConfigError> {
    let mut experts = fields.experts()?;
    if let Some(types) = &own.mlp_layer_types {
        check_length("mlp_layer_types", types, usual)?;
        if let Some(other) = types.iter().find(|name| !matches!(name.as_str(), "dense" | "sparse")) {
            return Err(format!("mlp_layer_types has `{other}`: this family has `dense` and `sparse`").into());
        }
        let dense = (0..).zip(types).filter(|(_, name)| *name == "dense");
        (experts.dense_layers, experts.every) = (dense.map(|(layer, _)| layer).collect(), 1);
    }
    let scale = positive("moe_routed_scaling_factor", own.moe_routed_scaling_factor.unwrap_or(1.0))?;
    let shared_width = fields.raw.shared_expert_intermediate_size;
    Ok(ExpertsConfig {
        shared_width: Some(number("shared_expert_intermediate_size", shared_width, 1 << 20)?),
        routing: match own.moe_router_score_func.as_deref() {
            None | Some("sigmoid") => Routing::Sigmoid { groups: 1, active_groups: 1, scale },
            Some("sqrtsoftplus") => Routing::SqrtSoftplus { scale },
            Some(other) => {
                return Err(ConfigError::Unsupported(format!(
                    "moe_router_score_func `{other}` is not supported"
                )));
            }
        },
        router_softcap: own.moe_router_logit_softcapping.filter(|bound| *bound > 0.0 && bound.is_finite()),
        ..experts
    })
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::RopeScaling;

    fn with(changes: Value) -> Result<DecoderConfig, String> {
        let mut json = changes;
        set_defaults(
            &mut json,
            json!({
                "model_type": "laguna", "num_hidden_layers": 2, "num_attention_heads_per_layer": [48, 64],
                "layer_types": ["full_attention", "sliding_attention"],
                "rope_parameters": {
                    "full_attention": {
                        "rope_type": "yarn", "rope_theta": 5e5, "factor": 32.0, "attention_factor": 1.25,
                        "original_max_position_embeddings": 8192, "partial_rotary_factor": 0.5,
                    },
                    "sliding_attention": { "rope_type": "default", "rope_theta": 1e4, "partial_rotary_factor": 1.0 },
                },
            }),
        );
        DecoderConfig::parse(json.to_string().as_bytes())
    }

    /// mlx-lm ignores `attention_factor`; transformers, which the makers use, does not.
    #[test]
    fn yarn_takes_the_given_attention_factor() -> Result<(), String> {
        let ropes = with(json!({}))?.attention.ropes();
        assert_matches!(ropes[0].1.scaling, RopeScaling::Yarn { magnitude, .. } if magnitude == 1.25,
            "{ropes:?}"
        );
        Ok(())
    }

    #[test]
    fn scratch_memory_is_planned_for_the_layer_with_most_heads() -> Result<(), String> {
        let config = with(json!({}))?;
        assert_eq!((config.query_heads(0), config.num_attention_heads), (48, 64));
        Ok(())
    }

    #[test]
    fn values_that_cannot_run_are_refused_by_name() {
        for (key, value) in [
            ("num_attention_heads_per_layer", json!([48])),
            ("num_attention_heads_per_layer", json!([48, 60])),
            ("num_attention_heads_per_layer", json!([0, 64])),
            ("gating", json!("per-layer")),
            ("gating_types", json!(["per_head", "per_element"])),
            ("mlp_layer_types", json!(["dense", "hash"])),
            ("moe_router_score_func", json!("softmax")),
        ] {
            let parsed = with(json!({ key: value }));
            assert!(parsed.as_ref().is_err_and(|why| why.contains(key)), "{key}: {parsed:?}");
        }
    }
}
