//! The families that run. Each is one file that maps its `config.json` and tensor names onto shared blocks.

mod bailing_hybrid;
mod flint;
mod gemma3;
mod gemma4;
mod glm4_moe;
mod glm4_moe_lite;
mod gpt_oss;
mod granite;
mod granitemoehybrid;
mod laguna;
mod lfm2;
mod lfm2_moe;
mod llama;
mod minimax;
mod ministral3;
mod mistral;
mod muse_glimmer;
mod nemotron_h;
mod prism_hadamard_qwen35;
mod qwen2;
mod qwen3;
mod qwen3_5;
mod qwen3_5_moe;
mod qwen3_moe;
mod qwen3_next;
mod qwen4_moe;
mod smollm3;

use serde_json::Value;

use super::DecoderConfig;
use super::fields::Fields;
use crate::SUPPORTED_MODELS_HINT;
use crate::config_error::ConfigError;
use crate::names::TensorNames;

/// The supported families. Among those with the same name, the newest comes first.
pub(super) const FAMILIES: &[Family] = &[
    bailing_hybrid::FAMILY,
    flint::FAMILY,
    gemma4::FAMILY,
    gemma3::FAMILY,
    glm4_moe_lite::FAMILY,
    glm4_moe::FAMILY,
    gpt_oss::FAMILY,
    granite::FAMILY,
    granitemoehybrid::FAMILY,
    laguna::FAMILY,
    lfm2::FAMILY,
    lfm2_moe::FAMILY,
    llama::FAMILY,
    minimax::FAMILY,
    ministral3::FAMILY,
    mistral::FAMILY,
    muse_glimmer::FAMILY,
    nemotron_h::FAMILY,
    prism_hadamard_qwen35::FAMILY,
    qwen3_5::FAMILY,
    qwen3_5_moe::FAMILY,
    qwen3_next::FAMILY,
    qwen3::FAMILY,
    qwen3_moe::FAMILY,
    qwen2::FAMILY,
    // Behind its predecessors, which stay the suggestion for other models of Qwen.
    qwen4_moe::FAMILY,
    smollm3::FAMILY,
];

/// Models that share an architecture.
pub(super) struct Family {
    /// The family's values of `model_type`, the canonical one first.
    pub(super) model_types: &'static [&'static str],
    /// Whether its type stands outside a `text_config` that names another family.
    pub(super) wraps_another: bool,
    /// A published model of it, which the refusal of a similar one names.
    pub(super) example: &'static str,
    /// Fills in defaults, and copies its own keys to the shared ones.
    pub(super) prepare: fn(&mut Value),
    pub(super) resolve: fn(&Fields<'_>) -> Result<DecoderConfig, ConfigError>,
    /// The values of `hidden_act` that it runs with.
    pub(super) activations: &'static [&'static str],
    /// As [`TensorNames::aliases`].
    pub(super) aliases: &'static [(&'static str, &'static str)],
    /// As [`TensorNames::non_text`].
    pub(super) non_text: &'static [&'static str],
    /// Keys beyond the shared ones that it reads, or that do not change its answers.
    pub(super) keys: &'static [&'static str],
    /// Keys, with dots for sections, that run with only one value, given as JSON. A key may have several rows.
    pub(super) fixed: &'static [(&'static str, &'static str)],
}

impl Family {
    /// Llama's rules, for a family to start from.
    const USUAL: Self = Self {
        model_types: &[],
        wraps_another: false,
        example: "",
        prepare: |_| {},
        resolve: |fields| fields.decoder(),
        activations: &["silu", "swish"],
        aliases: &[],
        non_text: &[],
        keys: &[],
        fixed: &[],
    };

    /// The family of a `model_type`. A file without one is Llama's.
    pub(super) fn named(model_type: &Value) -> Result<&'static Self, ConfigError> {
        let model_type = match model_type {
            Value::Null => "llama",
            Value::String(named) => named.as_str(),
            _ => return Err("model_type is not a string".into()),
        };
        let found = FAMILIES.iter().find(|family| family.model_types.contains(&model_type));
        found.ok_or_else(|| {
            ConfigError::Unsupported(format!(
                "model_type `{model_type}` is not supported: {SUPPORTED_MODELS_HINT}"
            ))
        })
    }

    pub(super) fn model_type(&self) -> &'static str {
        self.model_types.first().copied().unwrap_or_default()
    }

    pub(super) fn tensor_names(&self) -> TensorNames {
        TensorNames { aliases: self.aliases, non_text: self.non_text }
    }
}
