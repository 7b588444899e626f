//! Qwen3, and the decoder of Qwen3-VL: Qwen2 with norms of queries and keys.

use serde_json::{Value, json};

use super::{Family, qwen2};
use crate::config::DecoderConfig;
use crate::config::fields::{Fields, set_defaults};
use crate::config_error::ConfigError;

pub(super) const FAMILY: Family = Family {
    model_types: &["qwen3", "qwen3_vl", "qwen3_vl_text"],
    example: "mlx-community/Qwen3-8B-4bit",
    prepare,
    resolve,
    ..Family::USUAL
};

fn prepare(json: &mut Value) {
    if json["model_type"] != "qwen3" {
        set_defaults(json, json!({ "rope_theta": 5e5, "head_dim": 128 }));
    }
}

pub(super) fn resolve(fields: &Fields<'_>) -> Result<DecoderConfig, ConfigError> {
    Ok(DecoderConfig { qk_norm: true, ..qwen2::resolve(fields)? })
}
