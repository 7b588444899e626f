//! MiniMax M2: norms over all heads at once, and experts chosen by sigmoid.

use super::Family;
use crate::config::fields::Fields;
use crate::config::{DecoderConfig, ExpertsConfig};
use crate::config_error::ConfigError;

pub(super) const FAMILY: Family = Family {
    model_types: &["minimax", "minimax_m2"],
    example: "mlx-community/MiniMax-M2.7-4bit-mxfp4",
    resolve,
    keys: &[
        "attn_type_list",
        "shared_moe_mode",
        "swa_rope_theta",
        "layernorm_full_attention_beta",
        "layernorm_linear_attention_beta",
        "layernorm_mlp_beta",
    ],
    fixed: &[
        ("qk_norm_type", "\"per_layer\""),
        ("scoring_func", "\"sigmoid\""),
        ("use_routing_bias", "true"),
    ],
    ..Family::USUAL
};

fn resolve(fields: &Fields<'_>) -> Result<DecoderConfig, ConfigError> {
    let raw = fields.raw;
    let usual = fields.decoder_of_attention()?;
    let routed = fields.experts_of_width("intermediate_size", raw.intermediate_size)?;
    let experts = ExpertsConfig { routing: fields.sigmoid_routing()?, ..routed };
    Ok(DecoderConfig {
        qk_norm: raw.use_qk_norm.unwrap_or(true),
        qk_norm_of_all: true,
        rotary_dim: raw.rotary_dim.unwrap_or(usual.rotary_dim),
        experts: Some(experts),
        ..usual
    })
}
