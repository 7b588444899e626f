//! GLM-4.7-Flash: the experts of GLM-4.5, with latent attention.

use serde::Deserialize;
use serde_json::{Value, json};

use super::{Family, glm4_moe};
use crate::config::fields::{Fields, set_defaults};
use crate::config::{DecoderConfig, ExpertsConfig, latent};
use crate::config_error::ConfigError;
use crate::layers::number;

pub(super) const FAMILY: Family = Family {
    model_types: &["glm4_moe_lite"],
    example: "mlx-community/GLM-4.7-Flash-4bit",
    prepare,
    resolve,
    keys: &[
        "q_lora_rank",
        "kv_lora_rank",
        "qk_nope_head_dim",
        "qk_rope_head_dim",
        "qk_head_dim",
        "v_head_dim",
        "rope_interleave",
        "moe_layer_freq",
        "mlp_layer_types",
    ],
    fixed: &[("topk_method", r#""noaux_tc""#), ("scoring_func", r#""sigmoid""#)],
    ..Family::USUAL
};

#[derive(Deserialize)]
struct Keys {
    moe_layer_freq: Option<u32>,
    mlp_layer_types: Option<Vec<String>>,
}

fn prepare(json: &mut Value) {
    let defaults = json!({
        "vocab_size": 154_880, "hidden_size": 2048, "intermediate_size": 10_240, "num_hidden_layers": 47,
        "num_attention_heads": 20, "q_lora_rank": 768, "kv_lora_rank": 512, "qk_nope_head_dim": 192,
        "qk_rope_head_dim": 64, "v_head_dim": 256, "n_routed_experts": 64, "n_shared_experts": 1, "num_experts_per_tok": 4,
        "moe_intermediate_size": 1536, "routed_scaling_factor": 1.8, "topk_group": 1, "first_k_dense_replace": 1,
        "max_position_embeddings": 202_752, "rms_norm_eps": 1e-5, "rope_theta": 1e6, "num_nextn_predict_layers": 1,
    });
    set_defaults(json, defaults);
}

fn resolve(fields: &Fields<'_>) -> Result<DecoderConfig, ConfigError> {
    let usual = latent::decoder(fields, false)?;
    let experts = fields.raw.n_routed_experts.map(|_| experts(fields));
    Ok(DecoderConfig {
        experts: experts.transpose()?,
        // mlx-lm saves a head of its own whatever the key says.
        tie_word_embeddings: usual.tie_word_embeddings.filter(|is_tied| !is_tied),
        ..usual
    })
}

fn experts(fields: &Fields<'_>) -> Result<ExpertsConfig, String> {
    let usual = glm4_moe::experts(fields)?;
    Ok(ExpertsConfig {
        dense_layers: dense_layers(fields)?,
        is_normalised: usual.is_normalised && usual.active > 1,
        ..usual
    })
}

/// Transformers lists the kind of each MLP; the makers and mlx-lm give a rule.
fn dense_layers(fields: &Fields<'_>) -> Result<Vec<u32>, String> {
    let (keys, raw): (Keys, _) = (fields.own()?, fields.raw);
    let layers = 0..raw.num_hidden_layers.min(1024);
    let Some(types) = keys.mlp_layer_types else {
        let every = number("moe_layer_freq", keys.moe_layer_freq.or(Some(1)), 1024)?;
        let first = raw.first_k_dense_replace.unwrap_or(0);
        return Ok(layers.filter(|layer| *layer < first || !layer.is_multiple_of(every)).collect());
    };
    let is_known = |kind: &String| matches!(kind.as_str(), "dense" | "sparse");
    if types.len() != layers.len() || !types.iter().all(is_known) {
        return Err("mlp_layer_types needs `dense` or `sparse` for each of num_hidden_layers".to_owned());
    }
    Ok(layers.filter(|layer| types[*layer as usize] == "dense").collect())
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::config::RopeScaling;

    /// The defaults are the sizes of the published model.
    fn parse(mut keys: Value) -> Result<DecoderConfig, String> {
        keys["model_type"] = "glm4_moe_lite".into();
        DecoderConfig::parse(keys.to_string().as_bytes())
    }

    #[test]
    fn a_token_stores_one_latent_and_one_rotary_key_in_each_layer() -> Result<(), String> {
        let config = parse(json!({ "num_key_value_heads": 20 }))?;
        assert_eq!(config.kv_numbers_per_token(), 47 * (512 + 64));
        Ok(())
    }

    #[test]
    fn dense_layers_follow_the_list_or_the_rule() -> Result<(), String> {
        for (mut keys, dense) in [
            (json!({}), vec![0]),
            (json!({ "moe_layer_freq": 2 }), vec![0, 1, 3]),
            (json!({ "mlp_layer_types": ["sparse", "sparse", "dense", "sparse"] }), vec![2]),
            (json!({ "n_routed_experts": null }), vec![0, 1, 2, 3]),
        ] {
            keys["num_hidden_layers"] = 4.into();
            let config = parse(keys.clone())?;
            let got: Vec<u32> = (0..4).filter(|layer| config.experts_of(*layer).is_none()).collect();
            assert_eq!(got, dense, "{keys}");
        }
        Ok(())
    }

    #[test]
    fn yarn_scales_whole_scores_only_by_its_factor_for_all_dimensions() -> Result<(), String> {
        let config = parse(json!({ "rope_scaling": { "type": "yarn", "factor": 4.0 } }))?;
        assert_matches!(config.rope_scaling, RopeScaling::Yarn { magnitude, .. } if magnitude > 1.1);
        assert!((config.attention_scale - 0.0625).abs() < 1e-7, "{}", config.attention_scale);
        Ok(())
    }

    #[test]
    fn sizes_that_cannot_run_are_refused_by_name() {
        for (key, value) in [
            ("qk_rope_head_dim", json!(63)),
            ("kv_lora_rank", json!(null)),
            ("q_lora_rank", json!(0)),
            ("moe_layer_freq", json!(0)),
            ("mlp_layer_types", json!(["dense"])),
        ] {
            let parsed = parse(json!({ key: value }));
            assert!(parsed.is_err_and(|error| error.contains(key)), "{key}");
        }
    }
}
