//! Qwen3.5 and later with experts, of which one is shared.

use super::{Family, qwen3_5};
use crate::config::fields::Fields;
use crate::config::{DecoderConfig, ExpertsConfig};
use crate::config_error::ConfigError;
use crate::layers::number;

pub(super) const FAMILY: Family = Family {
    model_types: &["qwen3_5_moe_text", "qwen3_5_moe"],
    example: "mlx-community/Qwen3.6-35B-A3B-4bit",
    resolve,
    fixed: qwen3_5::FIXED,
    ..Family::USUAL
};

pub(super) fn resolve(fields: &Fields<'_>) -> Result<DecoderConfig, ConfigError> {
    let dense = qwen3_5::resolve(fields)?;
    let routed = fields.experts()?;
    let shared_width = fields.raw.shared_expert_intermediate_size;
    let experts = ExpertsConfig {
        shared_width: Some(number("shared_expert_intermediate_size", shared_width, 1 << 20)?),
        ..routed
    };
    Ok(DecoderConfig { experts: Some(experts), ..dense })
}
