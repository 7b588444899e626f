//! Ministral 3 and Devstral 2: scores grow with the position, and some layers may have windows.

use serde_json::Value;

use super::Family;
use crate::config::DecoderConfig;
use crate::config::fields::Fields;
use crate::config_error::ConfigError;

pub(super) const FAMILY: Family = Family {
    model_types: &["ministral3"],
    example: "mlx-community/Ministral-3-3B-Instruct-2512-4bit",
    resolve,
    ..Family::USUAL
};

fn resolve(fields: &Fields<'_>) -> Result<DecoderConfig, ConfigError> {
    let mut layer_types = fields.raw.layer_types.iter().flatten();
    let usual = if layer_types.any(|kind| kind == "sliding_attention") {
        fields.decoder_with_windows()?
    } else {
        fields.decoder_of_attention()?
    };
    Ok(DecoderConfig { long_scores: long_scores(fields.rope()), ..usual })
}

fn long_scores(rope: Option<&Value>) -> Option<(f32, u32)> {
    let number = |name: &str| rope?.get(name)?.as_f64();
    let from = number("original_max_position_embeddings")? as u32;
    Some((number("llama_4_scaling_beta")? as f32, from)).filter(|(_, from)| *from > 0)
}
