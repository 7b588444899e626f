//! Qwen2 and Qwen2.5.

use super::Family;
use crate::config::DecoderConfig;
use crate::config::fields::Fields;
use crate::config_error::ConfigError;

pub(super) const FAMILY: Family = Family {
    model_types: &["qwen2"],
    example: "mlx-community/Qwen2.5-14B-Instruct-4bit",
    resolve,
    // Only Qwen's own server reads it, for contexts beyond its chunk size.
    keys: &["dual_chunk_attention_config"],
    ..Family::USUAL
};

pub(super) fn resolve(fields: &Fields<'_>) -> Result<DecoderConfig, ConfigError> {
    Ok(of_qwen(fields, fields.decoder_of_attention()?))
}

/// Every Qwen rotates halves, and names a window that is off unless the file says otherwise.
pub(super) fn of_qwen(fields: &Fields<'_>, usual: DecoderConfig) -> DecoderConfig {
    let uses_window = fields.raw.use_sliding_window.unwrap_or(false);
    DecoderConfig {
        context: fields.context_within_window(usual.rope_scaling, uses_window),
        rope_traditional: false,
        ..usual
    }
}
