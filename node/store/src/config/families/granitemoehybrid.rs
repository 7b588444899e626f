//! Granite 4.0 without experts or Mamba layers: `granite` with other names, and with optional position embeddings.

use serde_json::Value;

use super::{Family, granite};
use crate::config::fields::{Fields, copy_key};
use crate::config::{AttentionConfig, DecoderConfig};
use crate::config_error::ConfigError;

pub(super) const FAMILY: Family = Family {
    model_types: &["granitemoehybrid"],
    example: "ibm-granite/granite-4.0-350m",
    prepare,
    resolve,
    aliases: &[
        (".shared_mlp.input_linear.", ".mlp.gate_up_proj."),
        (".shared_mlp.output_linear.", ".mlp.down_proj."),
    ],
    keys: &[
        "attention_multiplier",
        "embedding_multiplier",
        "logits_scaling",
        "residual_multiplier",
        "shared_intermediate_size",
        // Files have these even without a Mamba layer.
        "mamba_chunk_size",
        "mamba_conv_bias",
        "mamba_d_conv",
        "mamba_d_head",
        "mamba_d_state",
        "mamba_expand",
        "mamba_n_groups",
        "mamba_n_heads",
        "mamba_proj_bias",
        "time_step_limit",
    ],
    fixed: &[("position_embedding_type", "\"nope\""), ("position_embedding_type", "\"rope\"")],
    ..Family::USUAL
};

/// Follows transformers where the key is absent or null; mlx-lm then applies RoPE.
fn has_rope(json: &Value) -> bool {
    json["position_embedding_type"] == "rope"
}

fn prepare(json: &mut Value) {
    (granite::FAMILY.prepare)(json);
    // `intermediate_size` is the width of an expert.
    copy_key(json, "shared_intermediate_size", "intermediate_size");
    if let Some(Value::Array(types)) = json.get_mut("layer_types") {
        for kind in types.iter_mut().filter(|kind| kind.as_str() == Some("attention")) {
            *kind = "full_attention".into();
        }
    }
    // YaRN would still scale the scores.
    if !has_rope(json)
        && let Value::Object(json) = json
    {
        json.remove("rope_parameters");
        json.remove("rope_scaling");
    }
}

fn resolve(fields: &Fields<'_>) -> Result<DecoderConfig, ConfigError> {
    let is_mamba = |kind: &String| matches!(kind.as_str(), "mamba" | "linear_attention");
    // Without the list, transformers makes every layer a Mamba layer.
    let types = fields.raw.layer_types.as_ref();
    if types.is_none_or(|types| types.iter().any(is_mamba)) {
        return Err(ConfigError::Unsupported(
            "Granite 4.0 with Mamba layers (the H models) is not supported".into(),
        ));
    }
    if fields.raw.num_local_experts.is_some_and(|count| count > 0) {
        return Err(ConfigError::Unsupported("Granite 4.0 with experts is not supported".into()));
    }
    let mut config = (granite::FAMILY.resolve)(fields)?;
    if !has_rope(fields.json) {
        config.attention = AttentionConfig::without_rope(&config);
    }
    Ok(config)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::preflight;

    /// Judges the shape of granite-4.0-350m with two layers, as a pull does.
    fn with(changes: &Value) -> Result<DecoderConfig, String> {
        let mut config = json!({
            "model_type": "granitemoehybrid", "hidden_size": 1024, "intermediate_size": 2048, "vocab_size": 100_352,
            "num_hidden_layers": 2, "num_attention_heads": 16, "num_key_value_heads": 4, "num_local_experts": 0,
            "layer_types": ["attention", "attention"], "position_embedding_type": "rope",
            "shared_intermediate_size": 2048, "attention_multiplier": 0.015_625, "mamba_d_state": 256,
        });
        for (key, value) in changes.as_object().into_iter().flatten() {
            config[key] = value.clone();
        }
        let judged = preflight::of_config(config.to_string().as_bytes())?;
        judged.config.ok_or_else(|| "no config".to_owned())
    }

    #[test]
    fn mamba_layers_and_experts_are_refused_with_a_model_that_works() {
        for (key, value, reason) in [
            ("layer_types", json!(["mamba", "attention"]), "Mamba layers"),
            ("layer_types", json!(["full_attention", "linear_attention"]), "Mamba layers"),
            ("layer_types", Value::Null, "Mamba layers"),
            ("num_local_experts", json!(64), "with experts"),
            ("position_embedding_type", json!("alibi"), "alibi"),
        ] {
            let why = with(&json!({ key: value })).err().unwrap_or_default();
            assert!(why.contains(reason) && why.ends_with(FAMILY.example), "{key}: {why}");
        }
    }

    #[test]
    fn keys_that_transformers_5_saves_give_the_same_model() -> Result<(), String> {
        let saved =
            json!({ "layer_types": ["full_attention", "full_attention"], "time_step_limit": [0, 100] });
        assert_eq!(with(&saved)?, with(&Value::Null)?);
        Ok(())
    }

    #[test]
    fn the_mlp_has_the_shared_width() -> Result<(), String> {
        assert_eq!(with(&json!({ "intermediate_size": 512 }))?.mlp_width(0), 2048);
        Ok(())
    }

    #[test]
    fn a_model_without_rope_ignores_its_rope_parameters() -> Result<(), String> {
        for kind in [json!("nope"), Value::Null] {
            let yarn = json!({ "rope_type": "yarn", "factor": 4 });
            let config = with(&json!({ "position_embedding_type": kind, "rope_scaling": yarn }))?;
            assert_eq!(config.attention, AttentionConfig::without_rope(&config));
            assert_eq!(config.attention_scale, 0.015_625);
        }
        assert_eq!(with(&Value::Null)?.attention, AttentionConfig::default());
        Ok(())
    }
}
