//! Qwen3.5 and later: gated delta networks between layers of gated attention.

use super::{Family, qwen2};
use crate::config::DecoderConfig;
use crate::config::fields::Fields;
use crate::config_error::ConfigError;
use crate::layers;

pub(super) const FAMILY: Family = Family {
    model_types: &["qwen3_5_text", "qwen3_5"],
    example: "mlx-community/Qwen3.5-9B-4bit",
    resolve,
    fixed: FIXED,
    ..Family::USUAL
};

pub(super) const FIXED: &[(&str, &str)] = &[("attn_output_gate", "true")];

pub(super) fn resolve(fields: &Fields<'_>) -> Result<DecoderConfig, ConfigError> {
    let usual = qwen2::of_qwen(fields, fields.decoder()?);
    Ok(DecoderConfig {
        layer_kinds: layers::with_delta(fields.raw)?,
        qk_norm: true,
        rotary_dim: fields.rotary_dim(0.25),
        has_output_gate: true,
        supports_mtp_head: true,
        ..usual
    })
}
