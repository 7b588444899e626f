//! Ling and Ring: groups of layers with linear attention, each closed by one with latent attention. From version 3 on
//! the linear ones follow the delta rule, and before that they are lightning attention.

use serde::Deserialize;
use serde_json::{Value, json};

use super::Family;
use crate::config::fields::{Fields, copy_key, set_defaults};
use crate::config::{
    ChannelDeltaConfig, DecoderConfig, ExpertsConfig, LayerKind, LightningConfig, RopeScaling, latent,
};
use crate::config_error::ConfigError;
use crate::layers::{self, kernel, number};

pub(super) const FAMILY: Family = Family {
    model_types: &["bailing_hybrid", "bailing_moe_v3"],
    example: "inclusionAI/Ling-3.0-tiny",
    prepare,
    resolve,
    aliases: &[
        ("model.word_embeddings.", "model.embed_tokens."),
        (".attention.", ".self_attn."),
        (".self_attn.dense.", ".self_attn.o_proj."),
        ("_conv1d.conv.", "_conv1d."),
        (".mlp.gate.gate_proj.", ".mlp.gate."),
        (".mlp.gate.expert_bias.", ".mlp.gate.e_score_correction_bias."),
    ],
    keys: &[
        "expert_swiglu_limit_list",
        "group_norm_size",
        "kda_lower_bound",
        "kv_lora_rank",
        "moe_renormalize",
        "moe_router_enable_expert_bias",
        "moe_shared_expert_intermediate_size",
        "num_expert_group",
        "num_experts_per_token",
        "num_kv_heads_for_linear_attn",
        "num_shared_experts",
        "q_lora_rank",
        "qk_head_dim",
        "qk_nope_head_dim",
        "qk_rope_head_dim",
        "rope_interleave",
        "rotary_dim",
        "share_expert_swiglu_limit_list",
        "short_conv_kernel_size",
        "use_qk_norm",
        "use_qkv_bias",
    ],
    fixed: &[
        ("gated_attention_proj_granularity_type", "\"head_wise\""),
        ("kda_safe_gate", "true"),
        ("linear_attention", "\"kda\""),
        ("no_kda_lora", "true"),
        ("score_function", "\"sigmoid\""),
        ("scoring_func", "\"sigmoid\""),
        ("topk_method", "\"noaux_tc\""),
        ("use_bias", "false"),
        ("use_kda_lora", "false"),
        ("use_nGPT", "false"),
    ],
    ..Family::USUAL
};

#[derive(Deserialize)]
struct Keys {
    layer_group_size: Option<u32>,
    /// transformers saves the rotary width as `head_dim`, and that of the linear layers here.
    linear_head_dim: Option<u32>,
    num_kv_heads_for_linear_attn: Option<u32>,
    short_conv_kernel_size: Option<u32>,
    kda_lower_bound: Option<f32>,
    group_norm_size: Option<u32>,
    linear_silu: Option<bool>,
    num_shared_experts: Option<u32>,
    moe_shared_expert_intermediate_size: Option<u32>,
    mlp_layer_types: Option<Vec<String>>,
    expert_swiglu_limit_list: Option<Vec<Option<f32>>>,
    share_expert_swiglu_limit_list: Option<Vec<Option<f32>>>,
}

/// Both versions have the same `model_type`.
fn is_version_3(json: &Value) -> bool {
    json["architectures"][0] == "BailingMoeV3ForCausalLM"
        || json["model_type"] == "bailing_moe_v3"
        || json["kda_safe_gate"] == true
}

fn prepare(json: &mut Value) {
    // As transformers saves them.
    for (own, usual) in [
        ("model_max_length", "max_position_embeddings"),
        ("moe_renormalize", "norm_topk_prob"),
        ("num_expert_group", "n_group"),
        ("num_experts_per_token", "num_experts_per_tok"),
    ] {
        if json[usual].is_null() {
            copy_key(json, own, usual);
        }
    }
    if is_version_3(json) {
        let defaults = json!({
            "head_dim": 128, "layer_group_size": 4, "short_conv_kernel_size": 4, "kda_lower_bound": -5.0,
            "q_lora_rank": 256, "kv_lora_rank": 512, "qk_nope_head_dim": 128, "qk_rope_head_dim": 64, "v_head_dim": 128,
            "num_experts_per_tok": 8, "n_group": 8, "topk_group": 4, "routed_scaling_factor": 2.5,
            "first_k_dense_replace": 1, "num_shared_experts": 1, "moe_shared_expert_intermediate_size": 512,
            "rms_norm_eps": 1e-6, "rope_theta": 6e6, "max_position_embeddings": 131_072,
        });
        set_defaults(json, defaults);
    }
}

fn resolve(fields: &Fields<'_>) -> Result<DecoderConfig, ConfigError> {
    let (keys, is_version_3): (Keys, _) = (fields.own()?, is_version_3(fields.json));
    let mut config = latent::decoder(fields, is_version_3)?;
    let heads = number("num_attention_heads", Some(config.num_attention_heads), 1024)?;
    let dim = number("head_dim", keys.linear_head_dim.or(Some(fields.head_dim())), 1024)?;
    if ![0, heads].contains(&keys.num_kv_heads_for_linear_attn.unwrap_or(0)) {
        return Err(ConfigError::Unsupported(
            "num_kv_heads_for_linear_attn other than 0 is not supported".to_owned(),
        ));
    }
    if let Some(has_silu) = keys.linear_silu.filter(|has_silu| *has_silu != is_version_3) {
        return Err(ConfigError::Unsupported(format!(
            "linear_silu: {has_silu} is not supported in this version of the family"
        )));
    }
    let linear = match is_version_3 {
        true => LayerKind::ChannelDelta(channel_delta(&keys, heads, dim)?),
        false if config.rope_scaling != RopeScaling::None => {
            return Err(ConfigError::Unsupported(
                "rope_scaling is not supported with lightning attention".to_owned(),
            ));
        }
        false => LayerKind::Lightning(lightning(fields, &keys, heads, dim)?),
    };
    for (kind, is_linear) in config.layer_kinds.iter_mut().zip(linear_layers(fields, &keys)?) {
        if is_linear {
            *kind = linear;
        }
    }
    config.experts = Some(experts(fields, &keys, is_version_3)?);
    Ok(config)
}

/// Layers after the last whole group have latent attention too.
fn linear_layers(fields: &Fields<'_>, keys: &Keys) -> Result<Vec<bool>, ConfigError> {
    let group = number("layer_group_size", keys.layer_group_size, 1024)?;
    let mut selected = layers::of_layers(fields.raw, "linear_attention", group)?;
    if fields.raw.layer_types.is_none() {
        let in_groups = selected.len() / group as usize * group as usize;
        selected[in_groups..].fill(false);
    }
    if !selected.is_empty() && !selected.contains(&false) {
        return Err(ConfigError::Unsupported(
            "layer_types without `full_attention` is not supported".to_owned(),
        ));
    }
    Ok(selected)
}

fn channel_delta(keys: &Keys, heads: u32, dim: u32) -> Result<ChannelDeltaConfig, String> {
    let least = ChannelDeltaConfig::MIN_LOG_DECAY;
    let bound = keys.kda_lower_bound.filter(|bound| (least..0.0).contains(bound));
    Ok(ChannelDeltaConfig {
        heads,
        dim,
        kernel: kernel("short_conv_kernel_size", keys.short_conv_kernel_size)?,
        min_log_decay: bound
            .ok_or_else(|| format!("kda_lower_bound must be negative, and at least {least}"))?,
    })
}

fn lightning(fields: &Fields<'_>, keys: &Keys, heads: u32, dim: u32) -> Result<LightningConfig, String> {
    let rotary_dim = (dim as f32 * fields.rotary_factor(0.5)) as u32;
    if !rotary_dim.is_multiple_of(2) || !(2..=dim).contains(&rotary_dim) {
        return Err("partial_rotary_factor must give an even number of rotary dimensions".to_owned());
    }
    let norm_groups = number("group_norm_size", keys.group_norm_size, heads * dim)?;
    if !(heads * dim).is_multiple_of(norm_groups) {
        return Err("group_norm_size does not divide the width of all heads".to_owned());
    }
    Ok(LightningConfig {
        heads,
        dim,
        rotary_dim,
        norm_groups,
        has_qk_norm: fields.raw.use_qk_norm.unwrap_or(true),
    })
}

fn experts(fields: &Fields<'_>, keys: &Keys, is_version_3: bool) -> Result<ExpertsConfig, ConfigError> {
    for (name, limits) in [
        ("expert_swiglu_limit_list", &keys.expert_swiglu_limit_list),
        ("share_expert_swiglu_limit_list", &keys.share_expert_swiglu_limit_list),
    ] {
        if limits.iter().flatten().flatten().any(|limit| *limit != 0.0) {
            return Err(ConfigError::Unsupported(format!(
                "{name} with limits other than 0 is not supported"
            )));
        }
    }
    let mut routed = fields.experts()?;
    if let Some(types) = &keys.mlp_layer_types {
        let dense = (0..).zip(types).filter(|(_, kind)| kind.as_str() == "dense");
        routed.dense_layers = dense.map(|(layer, _)| layer).collect();
    }
    let shared = keys.num_shared_experts.unwrap_or(0);
    // Before version 3 the key has the width of all shared experts together.
    let shared_width = match keys.moe_shared_expert_intermediate_size {
        Some(width) if !is_version_3 => width,
        width => width.unwrap_or(routed.width).saturating_mul(shared),
    };
    Ok(ExpertsConfig {
        is_normalised: routed.is_normalised && (is_version_3 || routed.active > 1),
        shared_width: match shared {
            0 => None,
            _ => Some(number("moe_shared_expert_intermediate_size", Some(shared_width), 1 << 20)?),
        },
        routing: fields.sigmoid_routing()?,
        excludes_other_groups: true,
        ..routed
    })
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::preflight;

    /// The shape of Ling-3.0-tiny, with some keys changed.
    fn parse(mut changes: Value) -> Result<DecoderConfig, String> {
        let tiny = r#"{"model_type":"bailing_hybrid","architectures":["BailingMoeV3ForCausalLM"],"hidden_size":1536,
            "vocab_size":157184,"num_hidden_layers":24,"layer_group_size":4,"num_attention_heads":16,"head_dim":128,
            "short_conv_kernel_size":4,"kda_lower_bound":-5,"kda_safe_gate":true,"no_kda_lora":true,"linear_silu":true,
            "group_norm_size":1,"use_qk_norm":true,"q_lora_rank":256,"kv_lora_rank":512,"qk_nope_head_dim":128,
            "qk_rope_head_dim":64,"qk_head_dim":192,"v_head_dim":128,"rotary_dim":64,"partial_rotary_factor":0.5,
            "rope_interleave":true,"gated_attention_proj_granularity_type":"head_wise","rms_norm_eps":1e-6,
            "intermediate_size":4608,"first_k_dense_replace":1,"num_experts":128,"num_experts_per_tok":8,"n_group":8,
            "topk_group":4,"moe_intermediate_size":512,"num_shared_experts":1,"moe_shared_expert_intermediate_size":512,
            "routed_scaling_factor":2.5,"moe_router_enable_expert_bias":true,"score_function":"sigmoid",
            "topk_method":"noaux_tc","router_dtype":"fp32","expert_swiglu_limit_list":null}"#;
        set_defaults(&mut changes, serde_json::from_str(tiny).map_err(|error| error.to_string())?);
        let judged = preflight::of_config(changes.to_string().as_bytes())?;
        judged.config.ok_or_else(|| "no configuration".to_owned())
    }

    #[test]
    fn latent_attention_closes_each_group_and_follows_the_last() -> Result<(), String> {
        assert_eq!(parse(json!({}))?.kv_numbers_per_token(), 6 * (512 + 64));
        let config = parse(json!({ "num_hidden_layers": 10 }))?;
        let attending: Vec<u32> = (0..10).filter(|layer| config.layer_kind(*layer).attends()).collect();
        assert_eq!(attending, [3, 7, 8, 9]);
        Ok(())
    }

    #[test]
    fn the_version_decides_between_the_delta_rule_and_lightning_attention() -> Result<(), String> {
        let first = |changes: Value| parse(changes).map(|config| config.layer_kind(0));
        let of_transformers = json!({ "architectures": null, "head_dim": 64, "linear_head_dim": 128 });
        assert_matches!(first(json!({}))?, LayerKind::ChannelDelta(_));
        assert_eq!(first(of_transformers)?, first(json!({}))?);
        let earlier = json!({ "architectures": null, "kda_safe_gate": null, "linear_silu": false });
        assert_matches!(first(earlier)?, LayerKind::Lightning(_));
        Ok(())
    }

    #[test]
    fn what_no_block_computes_is_refused_by_name() {
        for (key, value) in [
            ("expert_swiglu_limit_list", json!([0, 4])),
            ("gated_attention_proj_granularity_type", json!("element_wise")),
            ("kda_lower_bound", json!(-100)),
            ("kda_lower_bound", json!(0)),
            ("kda_safe_gate", json!(false)),
            ("linear_silu", json!(false)),
            ("no_kda_lora", json!(false)),
            ("num_kv_heads_for_linear_attn", json!(4)),
            ("score_function", json!("softmax")),
            ("use_mla_nope", json!(true)),
            ("value_norm", json!(true)),
        ] {
            let refused = parse(json!({ key: value }));
            assert!(refused.as_ref().is_err_and(|why| why.contains(key)), "{key}: {refused:?}");
        }
    }
}
