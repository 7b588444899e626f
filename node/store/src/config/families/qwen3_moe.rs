//! Qwen3 and Qwen3-VL with experts.

use serde_json::{Value, json};

use super::{Family, qwen3};
use crate::config::fields::{Fields, set_defaults};
use crate::config::{DecoderConfig, ExpertsConfig};
use crate::config_error::ConfigError;

pub(super) const FAMILY: Family = Family {
    model_types: &["qwen3_moe", "qwen3_vl_moe", "qwen3_vl_moe_text"],
    example: "mlx-community/Qwen3-Coder-30B-A3B-Instruct-4bit",
    prepare,
    resolve,
    ..Family::USUAL
};

fn prepare(json: &mut Value) {
    if json["model_type"] != "qwen3_moe" {
        set_defaults(json, json!({ "rope_theta": 5e5, "norm_topk_prob": true }));
    }
}

fn resolve(fields: &Fields<'_>) -> Result<DecoderConfig, ConfigError> {
    let dense = qwen3::resolve(fields)?;
    let experts =
        ExpertsConfig { is_normalised: fields.raw.norm_topk_prob.unwrap_or(false), ..fields.experts()? };
    Ok(DecoderConfig { experts: Some(experts), ..dense })
}
