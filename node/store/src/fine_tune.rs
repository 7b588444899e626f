//! The marks of a stored model that includes an [adapter](crate::adapter).

use serde_json::Value;

/// The ends of the stored tensors' names.
pub const FACTOR_ENDS: [&str; 2] = [".lora_a", ".lora_b"];
/// The `model_type` of a stored fine-tune, whose `base` is the base's configuration. Earlier versions would ignore the
/// adapter's tensors, and serve the base. They refuse an unknown type, and quote it.
pub(crate) const MODEL_TYPE: &str = "a fine-tune with an adapter, which needs Pomona 0.11.0";

/// The base's configuration, if this is the `config.json` of a stored fine-tune.
pub(crate) fn base_config(json: &[u8]) -> Option<Vec<u8>> {
    let config: Value = serde_json::from_slice(json).ok()?;
    (config["model_type"] == MODEL_TYPE).then(|| config["base"].to_string().into_bytes())
}

/// As [`base_config`], for a parsed file. Another model's stays as it is.
pub(crate) fn into_base(mut config: Value) -> Value {
    if config["model_type"] == MODEL_TYPE { config["base"].take() } else { config }
}

/// Whether a stored tensor is an adapter's.
pub fn is_factor(name: &str) -> bool {
    FACTOR_ENDS.iter().any(|end| name.ends_with(end))
}
