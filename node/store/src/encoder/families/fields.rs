//! Reads the fields of `config.json` that several families of encoders have.

use serde_json::{Value, json};

use crate::config::DecoderConfig;
use crate::config_error::ConfigError;
use crate::encoder::bidirectional::EncoderActivation;

const SHARED_KEYS: [&str; 7] = [
    "hidden_size",
    "intermediate_size",
    "num_hidden_layers",
    "num_attention_heads",
    "vocab_size",
    "quantization",
    "quantization_config",
];

/// Parses the sizes and the quantisation, with `own` fields in the words of a decoder.
pub(super) fn shape(json: &Value, mut own: Value) -> Result<DecoderConfig, ConfigError> {
    for key in SHARED_KEYS {
        if let Some(value) = json.get(key) {
            own[key] = value.clone();
        }
    }
    let has_head_dim = !own["head_dim"].is_null();
    let config = DecoderConfig::from_json(own.to_string().as_bytes())?;
    if !has_head_dim && !config.hidden_size.is_multiple_of(config.num_attention_heads) {
        return Err("hidden_size is not a multiple of num_attention_heads".into());
    }
    Ok(config)
}

/// The value of the first key that is set.
pub(super) fn first<'a>(json: &'a Value, keys: &[&str]) -> Option<&'a Value> {
    keys.iter().map(|key| &json[*key]).find(|value| !value.is_null())
}

pub(super) fn count(json: &Value, key: &str) -> Result<Option<u32>, String> {
    let count = |value: &Value| {
        let count = value.as_u64().and_then(|count| u32::try_from(count).ok());
        count.ok_or_else(|| format!("{key} must be a whole number"))
    };
    first(json, &[key]).map(count).transpose()
}

/// A positive number, under the first of its keys that is set.
pub(super) fn positive(json: &Value, keys: &[&str], default: f64) -> Result<f64, String> {
    let number = first(json, keys).map_or(Some(default), Value::as_f64);
    let number = number.filter(|number| *number as f32 > 0.0);
    number.ok_or_else(|| format!("{} must be positive", keys.join(" or ")))
}

pub(super) fn token_types(json: &Value, least: u32) -> Result<u32, String> {
    let types = count(json, "type_vocab_size")?.unwrap_or(2);
    if (least..=1024).contains(&types) {
        Ok(types)
    } else {
        Err(format!("type_vocab_size is {types}, expected {least} to 1024"))
    }
}

pub(super) fn activation(
    json: &Value,
    key: &str,
    default: EncoderActivation,
) -> Result<EncoderActivation, ConfigError> {
    let Some(value) = first(json, &[key]) else {
        return Ok(default);
    };
    match value.as_str() {
        Some("gelu") => Ok(EncoderActivation::Gelu),
        Some("gelu_new" | "gelu_fast" | "gelu_pytorch_tanh") => Ok(EncoderActivation::GeluTanh),
        Some("silu" | "swish") => Ok(EncoderActivation::Silu),
        _ => Err(unsupported(key, value)),
    }
}

/// Refuses a key that is set to anything but the one value that runs.
pub(super) fn check_fixed(json: &Value, fixed: &[(&str, Value)]) -> Result<(), ConfigError> {
    for (key, wanted) in fixed {
        let value = &json[*key];
        let is_same_number = value.is_number() && value.as_f64() == wanted.as_f64();
        if !value.is_null() && value != wanted && !is_same_number {
            return Err(unsupported(key, value));
        }
    }
    Ok(())
}

/// Refuses rotary parameters of a type that is not listed, or for a part of a head.
pub(super) fn check_rope(rope: &Value, types: &[&str]) -> Result<(), ConfigError> {
    let kind = first(rope, &["rope_type", "type"]);
    if let Some(kind) = kind.filter(|kind| !types.contains(&kind.as_str().unwrap_or_default())) {
        return Err(unsupported("rope_type", kind));
    }
    check_fixed(rope, &[("partial_rotary_factor", json!(1))])
}

pub(super) fn unsupported(key: &str, value: &Value) -> ConfigError {
    let shown = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    ConfigError::Unsupported(format!("{key} `{shown}` is not supported"))
}
