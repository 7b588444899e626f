//! Fields of `config.json` with their ranges. Published files omit those that have transformers' default.

use std::ops::RangeInclusive;

use serde_json::Value;

use super::tower::{Activation, Attention, Rotary, RotaryKind};
use crate::config::DecoderConfig;

/// The upper ends are far beyond published towers, and keep products of sizes within 32 bits.
pub(super) const WIDTHS: RangeInclusive<u32> = 1..=65_536;
pub(super) const LAYERS: RangeInclusive<u32> = 1..=256;
pub(super) const HEADS: RangeInclusive<u32> = 1..=1024;
pub(super) const MERGES: RangeInclusive<u32> = 1..=16;
pub(super) const IMAGE_SIDES: RangeInclusive<u32> = 16..=4096;
/// With a side of 3, a kernel's shape would not tell where its channels are.
pub(super) const PATCH_SIDES: RangeInclusive<u32> = 4..=128;

pub(super) struct Config<'a> {
    pub(super) model: Fields<'a>,
    pub(super) vision: Fields<'a>,
    pub(super) decoder: &'a DecoderConfig,
}

impl<'a> Config<'a> {
    pub(super) fn new(value: &'a Value, decoder: &'a DecoderConfig) -> Self {
        Self {
            model: Fields { value, prefix: "" },
            vision: Fields { value: &value["vision_config"], prefix: "vision_config." },
            decoder,
        }
    }

    /// Gemma 3's placeholder lies beyond the smallest vocabularies, so the vocabulary is no bound.
    pub(super) fn image_token(&self, default: u32) -> Result<u32, String> {
        let ids = || 0..=i32::MAX as u32;
        let older = self.model.size("image_token_index", default, ids())?;
        self.model.size("image_token_id", older, ids())
    }
}

pub(super) struct Fields<'a> {
    value: &'a Value,
    prefix: &'static str,
}

impl Fields<'_> {
    /// `Null` if it is omitted.
    pub(super) fn get(&self, name: &str) -> &Value {
        name.split('.').fold(self.value, |value, key| &value[key])
    }

    pub(super) fn refuse(&self, name: &str, expected: &str) -> String {
        format!("{}{name} must be {expected}, not {}", self.prefix, self.get(name))
    }

    fn read<T>(
        &self,
        name: &str,
        default: T,
        expected: &str,
        parse: impl FnOnce(&Value) -> Option<T>,
    ) -> Result<T, String> {
        match self.get(name) {
            Value::Null => Ok(default),
            value => parse(value).ok_or_else(|| self.refuse(name, expected)),
        }
    }

    pub(super) fn size(&self, name: &str, default: u32, range: RangeInclusive<u32>) -> Result<u32, String> {
        let expected = format!("a whole number from {} to {}", range.start(), range.end());
        self.read(name, default, &expected, |value| {
            let size = u32::try_from(value.as_u64()?).ok()?;
            range.contains(&size).then_some(size)
        })
    }

    pub(super) fn positive(&self, name: &str, default: f32) -> Result<f32, String> {
        self.read(name, default, "a positive number", |value| {
            let number = value.as_f64()? as f32;
            (number > 0.0 && number.is_finite()).then_some(number)
        })
    }

    pub(super) fn flag(&self, name: &str) -> Result<bool, String> {
        self.read(name, false, "true or false", Value::as_bool)
    }

    /// A list of indexes below `count`.
    pub(super) fn indexes(&self, name: &str, default: &[u32], count: u32) -> Result<Vec<u32>, String> {
        let expected = format!("a list of numbers below {count}");
        let index = |value: &Value| u32::try_from(value.as_u64()?).ok().filter(|index| *index < count);
        self.read(name, default.to_vec(), &expected, |value| value.as_array()?.iter().map(index).collect())
    }

    pub(super) fn activation(&self, name: &str, default: Activation) -> Result<Activation, String> {
        self.read(name, default, "a GELU or SiLU", |value| match value.as_str()? {
            "gelu" => Some(Activation::Gelu),
            "gelu_pytorch_tanh" | "gelu_new" | "gelu_fast" => Some(Activation::GeluTanh),
            "silu" | "swish" => Some(Activation::Silu),
            _ => None,
        })
    }

    /// The usual attention, whose heads divide the hidden size among them.
    pub(super) fn attention(&self, name: &str, default: u32, hidden: u32) -> Result<Attention, String> {
        let heads = self.size(name, default, HEADS)?;
        if !hidden.is_multiple_of(heads) {
            return Err(self.refuse(name, &format!("a divisor of {hidden}")));
        }
        let dim = hidden / heads;
        Ok(Attention { heads, kv_heads: heads, dim, scale: (dim as f32).sqrt().recip() })
    }

    pub(super) fn rotary(&self, kind: RotaryKind, dim: u32, default_theta: f32) -> Result<Rotary, String> {
        if !dim.is_multiple_of(4) {
            return Err(format!("the vision tower's heads of {dim} cannot be rotated along two axes"));
        }
        self.read("rope_parameters.rope_type", (), "default or axial", |value| {
            matches!(value.as_str()?, "default" | "axial").then_some(())
        })?;
        let older = self.positive("rope_theta", default_theta)?;
        let theta = self.positive("rope_parameters.rope_theta", older)?;
        Ok(Rotary { kind, dim, theta })
    }
}
