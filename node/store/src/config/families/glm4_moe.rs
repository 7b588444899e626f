//! GLM-4.5 and later: experts chosen by sigmoid, and shared ones.

use super::Family;
use crate::config::fields::Fields;
use crate::config::{DecoderConfig, ExpertsConfig};
use crate::config_error::ConfigError;

pub(super) const FAMILY: Family = Family {
    model_types: &["glm4_moe"],
    example: "mlx-community/GLM-4.5-Air-4bit",
    resolve,
    fixed: &[("scoring_func", "\"sigmoid\""), ("topk_method", "\"noaux_tc\"")],
    ..Family::USUAL
};

fn resolve(fields: &Fields<'_>) -> Result<DecoderConfig, ConfigError> {
    let usual = fields.decoder_of_attention()?;
    Ok(DecoderConfig {
        qk_norm: fields.raw.use_qk_norm.unwrap_or(false),
        experts: Some(experts(fields)?),
        ..usual
    })
}

pub(super) fn experts(fields: &Fields<'_>) -> Result<ExpertsConfig, String> {
    let routed = fields.experts()?;
    let shared = fields.raw.n_shared_experts.filter(|count| *count > 0);
    Ok(ExpertsConfig {
        shared_width: shared.map(|count| count.min(64) * routed.width),
        routing: fields.sigmoid_routing()?,
        ..routed
    })
}
