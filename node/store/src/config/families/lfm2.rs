//! LFM2: short convolutions between layers of attention.

use super::Family;
use crate::config::DecoderConfig;
use crate::config::fields::Fields;
use crate::config_error::ConfigError;
use crate::layers::{self, Raw};

pub(super) const FAMILY: Family = Family {
    model_types: &["lfm2"],
    example: "mlx-community/LFM2.5-1.2B-Instruct-4bit",
    resolve,
    keys: &["block_ffn_dim_multiplier", "block_norm_eps", "conv_dim", "conv_dim_out", "full_attn_idxs"],
    fixed: &[("block_use_swiglu", "true")],
    ..Family::USUAL
};

pub(super) fn resolve(fields: &Fields<'_>) -> Result<DecoderConfig, ConfigError> {
    let usual = fields.decoder()?;
    Ok(DecoderConfig {
        // mlx-lm saves no head for this family, whatever the key says.
        tie_word_embeddings: fields.raw.tie_word_embeddings.filter(|is_tied| *is_tied),
        intermediate_size: mlp_width(fields.raw, usual.intermediate_size),
        rope_theta: fields.rope_theta(1e6),
        qk_norm: true,
        layer_kinds: layers::with_convolutions(fields.raw)?,
        ..usual
    })
}

/// Files give the width of an MLP before it is adjusted.
fn mlp_width(raw: &Raw, given: u32) -> u32 {
    if raw.block_auto_adjust_ff_dim != Some(true) {
        return given;
    }
    let adjusted = raw.block_ffn_dim_multiplier.unwrap_or(1.0) * (2 * u64::from(given) / 3) as f32;
    let step = raw.block_multiple_of.unwrap_or(1).clamp(1, 1 << 16);
    (adjusted as u32).min(1 << 24).next_multiple_of(step)
}
