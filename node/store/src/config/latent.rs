//! The keys of `config.json` that describe latent attention.

use serde::Deserialize;

use super::fields::Fields;
use super::{DecoderConfig, LayerKind, RopeScaling};
use crate::config_error::ConfigError;
use crate::latent::LatentConfig;
use crate::layers::number;

const MAX_RANK: u32 = 1 << 14;
const MAX_HEAD_DIM: u32 = 1024;

#[derive(Deserialize)]
struct Keys {
    q_lora_rank: Option<u32>,
    kv_lora_rank: Option<u32>,
    qk_nope_head_dim: Option<u32>,
    qk_rope_head_dim: Option<u32>,
    v_head_dim: Option<u32>,
    rope_interleave: Option<bool>,
}

/// A decoder with latent attention in every layer. Its `head_dim` and key heads describe the rotary key.
pub(super) fn decoder(fields: &Fields<'_>, has_gate: bool) -> Result<DecoderConfig, ConfigError> {
    let keys: Keys = fields.own()?;
    let query_rank = keys.q_lora_rank.map(|rank| number("q_lora_rank", Some(rank), MAX_RANK));
    let latent = LatentConfig {
        query_rank: query_rank.transpose()?,
        rank: number("kv_lora_rank", keys.kv_lora_rank, MAX_RANK)?,
        nope_dim: number("qk_nope_head_dim", keys.qk_nope_head_dim, MAX_HEAD_DIM)?,
        rope_dim: number("qk_rope_head_dim", keys.qk_rope_head_dim, MAX_HEAD_DIM)?,
        value_dim: number("v_head_dim", keys.v_head_dim, MAX_HEAD_DIM)?,
        has_gate,
    };
    if !latent.rope_dim.is_multiple_of(2) {
        return Err("qk_rope_head_dim is odd".into());
    }
    let usual = fields.decoder()?;
    Ok(DecoderConfig {
        layer_kinds: vec![LayerKind::Latent(latent); usual.layer_kinds.len()],
        num_key_value_heads: 1,
        head_dim: latent.rope_dim,
        rotary_dim: latent.rope_dim,
        rope_traditional: keys.rope_interleave.unwrap_or(true),
        attention_scale: (latent.key_dim() as f32).powf(-0.5) * stretch(fields, usual.rope_scaling).powi(2),
        ..usual
    })
}

/// Factor of whole queries and keys under a stretched rope. YaRN's `magnitude` applies to their rotary parts alone.
fn stretch(fields: &Fields<'_>, scaling: RopeScaling) -> f32 {
    let factor = match scaling {
        RopeScaling::None => 1.0,
        RopeScaling::Linear(factor)
        | RopeScaling::Llama3 { factor, .. }
        | RopeScaling::Yarn { factor, .. } => factor,
    };
    let of_all = fields.rope().and_then(|rope| rope.get("mscale_all_dim")?.as_f64());
    1.0 + 0.1 * of_all.unwrap_or(0.0) as f32 * factor.max(1.0).ln()
}
