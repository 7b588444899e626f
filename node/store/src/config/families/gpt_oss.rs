//! gpt-oss: sliding windows, attention sinks, and experts with biases.

use super::Family;
use crate::config::fields::Fields;
use crate::config::{Activation, DecoderConfig, ExpertsConfig};
use crate::config_error::ConfigError;

pub(super) const FAMILY: Family = Family {
    model_types: &["gpt_oss"],
    example: "mlx-community/gpt-oss-20b-MXFP4-Q8",
    resolve,
    keys: &["experts_per_token"],
    fixed: &[("swiglu_alpha", "1.702"), ("swiglu_limit", "7")],
    ..Family::USUAL
};

fn resolve(fields: &Fields<'_>) -> Result<DecoderConfig, ConfigError> {
    let usual = fields.decoder_with_windows()?;
    let experts = ExpertsConfig {
        have_biases: true,
        ..fields.experts_of_width("intermediate_size", fields.raw.intermediate_size)?
    };
    Ok(DecoderConfig { has_sinks: true, activation: Activation::Clamped, experts: Some(experts), ..usual })
}
