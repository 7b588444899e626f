//! The section of `config.json` on rotary embeddings.

use serde_json::Value;

use super::RopeScaling;
use crate::config_error::ConfigError;

pub(super) fn theta(rope: Option<&Value>) -> Option<f32> {
    Some(rope?.get("rope_theta")?.as_f64()? as f32)
}

pub(super) fn scaling(value: &Value) -> Result<RopeScaling, ConfigError> {
    let kind =
        value.get("rope_type").or_else(|| value.get("type")).and_then(Value::as_str).unwrap_or("default");
    let number = |name: &str| {
        value
            .get(name)
            .and_then(Value::as_f64)
            .map(|x| x as f32)
            .filter(|x| x.is_finite() && *x > 0.0)
            .ok_or_else(|| format!("rope_scaling.{name} must be a positive number"))
    };
    Ok(match kind {
        "default" | "mrope" => RopeScaling::None,
        // Its partial rotation is handled by `rotary_factor`.
        "proportional" => match value.get("factor") {
            None | Some(Value::Null) => RopeScaling::None,
            Some(_) => RopeScaling::Linear(number("factor")?),
        },
        "linear" => RopeScaling::Linear(number("factor")?),
        "llama3" => RopeScaling::Llama3 {
            factor: number("factor")?,
            low_freq_factor: number("low_freq_factor")?,
            high_freq_factor: number("high_freq_factor")?,
            original_context: number("original_max_position_embeddings")?,
        },
        "yarn" => {
            let or = |name: &str, default: f32| match value.get(name) {
                None | Some(Value::Null) => Ok(default),
                Some(_) => number(name),
            };
            let factor = number("factor")?;
            let magnitude = |scale: f32| 1.0 + 0.1 * scale * factor.max(1.0).ln();
            let of_all = value.get("mscale_all_dim").and_then(Value::as_f64).unwrap_or(0.0);
            RopeScaling::Yarn {
                factor,
                beta_fast: or("beta_fast", 32.0)?,
                beta_slow: or("beta_slow", 1.0)?,
                original_context: or("original_max_position_embeddings", 4096.0)?,
                is_rounded: value.get("truncate") != Some(&Value::Bool(false)),
                magnitude: magnitude(or("mscale", 1.0)?) / magnitude(of_all as f32),
            }
        }
        other => {
            return Err(ConfigError::Unsupported(format!("rope_scaling type `{other}` is not supported")));
        }
    })
}
