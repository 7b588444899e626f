//! `per_layer_config`, in which transformers 5.15 and later write the heads of Gemma 4's layers with global attention.

use serde_json::Value;

use super::DecoderConfig;
use crate::SUPPORTED_MODELS_HINT;
use crate::config_error::ConfigError;

/// Bound of a head's width and of their number, as for the older fields.
const MAX_VALUE: u64 = 1024;

/// Takes the global layers' heads from `section`, which lists by layer what differs from the common fields.
pub(super) fn apply(
    config: &mut DecoderConfig,
    section: &Value,
    rotary_factor: f32,
) -> Result<(), ConfigError> {
    let Some(layers) = section.as_object().filter(|layers| !layers.is_empty() && config.gemma4.is_some())
    else {
        return Ok(());
    };
    let unsupported = || {
        ConfigError::Unsupported(format!(
            "per_layer_config has heads that are not supported: {SUPPORTED_MODELS_HINT}"
        ))
    };
    let common = (config.head_dim, config.num_key_value_heads);
    let mut global = None;
    for (layer, fields) in layers {
        let number = |name: &str, common: u32| match &fields[name] {
            Value::Null => Some(common),
            value => value.as_u64().filter(|value| (1..=MAX_VALUE).contains(value)).map(|value| value as u32),
        };
        let heads = number("head_dim", common.0).zip(number("num_key_value_heads", common.1));
        let layer = layer.parse::<u32>().ok().filter(|layer| *layer < config.num_hidden_layers);
        let (layer, heads) = layer.zip(heads).ok_or_else(unsupported)?;
        let expected = if config.has_window(layer) { common } else { *global.get_or_insert(heads) };
        if heads != expected {
            return Err(unsupported());
        }
    }
    if let (Some(gemma), Some((head_dim, kv_heads))) = (&mut config.gemma4, global) {
        gemma.global_head_dim = head_dim;
        gemma.global_kv_heads = kv_heads;
        gemma.global_rotary_dim = (head_dim as f32 * rotary_factor) as u32;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn gemma4(heads: &Value) -> Result<DecoderConfig, String> {
        let mut text = json!({
            "model_type": "gemma4_text", "hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 4,
            "num_attention_heads": 16, "num_key_value_heads": 8, "head_dim": 32, "attention_k_eq_v": true,
            "num_kv_shared_layers": 0,
            "layer_types": ["sliding_attention", "full_attention", "sliding_attention", "full_attention"],
        });
        for (key, value) in heads.as_object().into_iter().flatten() {
            text[key] = value.clone();
        }
        DecoderConfig::parse(json!({ "model_type": "gemma4", "text_config": text }).to_string().as_bytes())
    }

    #[test]
    fn per_layer_heads_match_legacy_fields() -> Result<(), String> {
        for (layer, kv_heads) in
            [(json!({ "head_dim": 64, "num_key_value_heads": 2 }), 2), (json!({ "head_dim": 64 }), 8)]
        {
            let older = json!({ "global_head_dim": 64, "num_global_key_value_heads": kv_heads });
            let newer = json!({ "per_layer_config": { "00": {}, "01": layer, "3": layer } });
            assert_eq!(gemma4(&newer)?, gemma4(&older)?);
        }
        Ok(())
    }

    #[test]
    fn heads_that_differ_within_a_kind_of_layer_are_refused() {
        for layers in [
            json!({ "1": { "head_dim": 64 }, "3": { "head_dim": 128 } }),
            json!({ "0": { "head_dim": 64 } }),
            json!({ "1": { "num_key_value_heads": 0 } }),
            json!({ "4294967295": { "head_dim": 64 } }),
        ] {
            let refused = gemma4(&json!({ "per_layer_config": layers }));
            assert!(refused.is_err_and(|why| why.contains("per_layer_config")), "{layers}");
        }
    }
}
