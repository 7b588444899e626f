//! How the weights of a folder are quantised.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::config_error::ConfigError;
use crate::names::TensorNames;

/// Quantisation of a model's layers.
#[derive(Debug, Clone, PartialEq)]
pub struct Quantization {
    /// For all layers that are not named.
    pub default: Packing,
    /// Layers with their own parameters; `None` is a layer left in floating point.
    pub overrides: BTreeMap<String, Option<Packing>>,
}

/// Quantisation of one layer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Packing {
    /// What its numbers are.
    pub mode: Mode,
    /// Weights that share a scale.
    pub group_size: u32,
    /// Number of bits per weight.
    pub bits: u32,
}

/// Kinds of quantised numbers, as MLX names them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// Whole numbers with a scale and an offset.
    Affine,
    /// Small floating-point numbers with a power of two as scale (Open Compute Project, 2023).
    Mxfp4,
    /// As [`Mode::Mxfp4`], with 8 bits.
    Mxfp8,
    /// Small floating-point numbers with a scale of 8 bits.
    Nvfp4,
}

impl Quantization {
    /// From MLX's own field of `config.json`, and from what other tools say they did.
    pub(crate) fn parse(
        of_mlx: Option<&Value>,
        method: Option<&str>,
        names: TensorNames,
    ) -> Result<Option<Self>, ConfigError> {
        if let Some(value) = of_mlx {
            return Self::of_mlx(value, names).map(Some);
        }
        let default = Packing { mode: Mode::Mxfp4, group_size: 32, bits: 4 };
        Ok((method == Some("mxfp4")).then(|| Self { default, overrides: BTreeMap::new() }))
    }

    /// Parameters of a layer by its path (`model.layers.0.mlp.up_proj`).
    pub fn of(&self, layer: &str) -> Option<Packing> {
        self.overrides.get(layer).copied().unwrap_or(Some(self.default))
    }

    fn of_mlx(value: &Value, names: TensorNames) -> Result<Self, ConfigError> {
        let object = value.as_object().ok_or("quantization must be an object")?;
        let mut overrides = BTreeMap::new();
        for (layer, value) in object.iter().filter(|(_, value)| !value.is_number()) {
            let packing = match value {
                Value::Bool(false) => None,
                Value::Object(_) => Some(packing(value)?),
                _ => continue,
            };
            if let Some(layer) = names.of_text(layer) {
                overrides.insert(layer, packing);
            }
        }
        Ok(Self { default: packing(value)?, overrides })
    }
}

fn packing(value: &Value) -> Result<Packing, ConfigError> {
    let mode = match value.get("mode").and_then(Value::as_str).unwrap_or("affine") {
        "affine" => Mode::Affine,
        "mxfp4" => Mode::Mxfp4,
        "mxfp8" => Mode::Mxfp8,
        "nvfp4" => Mode::Nvfp4,
        other => {
            return Err(ConfigError::Unsupported(format!("quantization mode `{other}` is not supported")));
        }
    };
    // As in MLX, a missing number is the mode's default. A layer does not inherit the model's.
    let (group_size, bits) = match mode {
        Mode::Affine => (64, 4),
        Mode::Mxfp4 => (32, 4),
        Mode::Mxfp8 => (32, 8),
        Mode::Nvfp4 => (16, 4),
    };
    let number = |name: &str, default: u64| match &value[name] {
        Value::Null => Ok(default),
        number => number.as_u64().ok_or_else(|| format!("quantization.{name} is not a whole number")),
    };
    Packing::new(mode, number("group_size", group_size)?, number("bits", bits)?)
}

impl Packing {
    fn new(mode: Mode, group_size: u64, bits: u64) -> Result<Self, ConfigError> {
        let is_known = match mode {
            Mode::Affine => matches!(bits, 2 | 3 | 4 | 5 | 6 | 8),
            Mode::Mxfp4 => (group_size, bits) == (32, 4),
            Mode::Mxfp8 => (group_size, bits) == (32, 8),
            Mode::Nvfp4 => (group_size, bits) == (16, 4),
        };
        if !is_known {
            return Err(ConfigError::Unsupported(format!(
                "quantization to {bits} bits in groups of {group_size} is not supported"
            )));
        }
        if !(1..=4096).contains(&group_size) || !group_size.is_multiple_of(8) {
            return Err(format!("quantization group_size {group_size} is not a multiple of 8").into());
        }
        Ok(Self { mode, group_size: group_size as u32, bits: bits as u32 })
    }

    /// The packing that makes a row of `columns` weights so many 32-bit words and scales.
    pub fn of_row(columns: u64, words: u64, scales: u64, has_biases: bool) -> Option<Self> {
        let (group_size, bits) = (columns.checked_div(scales)?, (32 * words).checked_div(columns)?);
        let modes: &[Mode] =
            if has_biases { &[Mode::Affine] } else { &[Mode::Mxfp4, Mode::Mxfp8, Mode::Nvfp4] };
        modes.iter().find_map(|mode| Self::new(*mode, group_size, bits).ok())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn per_layer_overrides_apply_and_false_skips_quantisation() -> Result<(), ConfigError> {
        let value = json!({
            "group_size": 32, "bits": 4, "mode": "mxfp4", "language_model.a": { "group_size": 64, "bits": 8 }, "b": false,
        });
        let quantization = Quantization::parse(Some(&value), None, TensorNames::default())?.ok_or("none")?;
        let of = |layer| quantization.of(layer).map(|packing| (packing.mode, packing.bits));
        assert_eq!(of("a"), Some((Mode::Affine, 8)));
        assert_eq!(of("b"), None);
        assert_eq!(of("c"), Some((Mode::Mxfp4, 4)));
        Ok(())
    }

    /// As `mlx_lm.convert --quant-predicate mixed_4_6` writes it.
    #[test]
    fn a_layers_missing_number_is_the_default_of_its_mode() -> Result<(), ConfigError> {
        let value = json!({
            "group_size": 32, "bits": 8, "a": { "group_size": null, "bits": 6, "mode": "affine" }, "b": { "mode": "nvfp4" },
        });
        let quantization = Quantization::parse(Some(&value), None, TensorNames::default())?.ok_or("none")?;
        let of = |layer| quantization.of(layer).map(|packing| (packing.group_size, packing.bits));
        assert_eq!(["a", "b", "c"].map(of), [(64, 6), (16, 4), (32, 8)].map(Some));
        Ok(())
    }

    #[test]
    fn shapes_tell_the_packing() {
        for (words, scales, has_biases, expected) in [
            (640, 80, true, Some((Mode::Affine, 64, 4))),
            (800, 160, true, Some((Mode::Affine, 32, 5))),
            (640, 160, false, Some((Mode::Mxfp4, 32, 4))),
            (1280, 160, false, Some((Mode::Mxfp8, 32, 8))),
            (640, 320, false, Some((Mode::Nvfp4, 16, 4))),
            (640, 80, false, None),
            (640, 0, true, None),
            (5120, 80, true, None),
        ] {
            let packing = Packing::of_row(5120, words, scales, has_biases);
            let found = packing.map(|packing| (packing.mode, packing.group_size, packing.bits));
            assert_eq!(found, expected, "{words}, {scales}");
        }
    }

    #[test]
    fn unsupported_quantisation_is_rejected() {
        for (of_mlx, word) in [
            (json!({ "group_size": 32, "bits": 7 }), "7 bits"),
            (json!({ "group_size": "32", "bits": 4 }), "not a whole number"),
            (json!({ "group_size": 64, "bits": 4, "mode": "mxfp4" }), "groups of 64"),
            (json!({ "group_size": 64, "bits": 4, "mode": "abc" }), "abc"),
        ] {
            let parsed = Quantization::parse(Some(&of_mlx), None, TensorNames::default());
            assert!(parsed.as_ref().is_err_and(|error| error.to_string().contains(word)), "{parsed:?}");
        }
    }
}
