//! Qwen3-Next: the blocks of Qwen3.5 with experts, whose shares are normalised only if the file says so.

use super::{Family, qwen3_5_moe};
use crate::config::DecoderConfig;
use crate::config::fields::Fields;
use crate::config_error::ConfigError;

pub(super) const FAMILY: Family = Family {
    model_types: &["qwen3_next"],
    example: "mlx-community/Qwen3-Coder-Next-4bit",
    resolve,
    ..Family::USUAL
};

fn resolve(fields: &Fields<'_>) -> Result<DecoderConfig, ConfigError> {
    let mut config = qwen3_5_moe::resolve(fields)?;
    if let Some(experts) = &mut config.experts {
        experts.is_normalised = fields.raw.norm_topk_prob.unwrap_or(false);
    }
    Ok(config)
}
