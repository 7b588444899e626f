//! `prism_hadamard_qwen35`.

use super::Family;
use crate::config::DecoderConfig;
use crate::config::fields::Fields;

pub(super) const FAMILY: Family = Family {
    model_types: &["prism_hadamard_qwen35"],
    example: "",
    wraps_another: true,
    resolve,
    ..Family::USUAL
};

fn resolve(_: &Fields<'_>) -> Result<DecoderConfig, String> {
    Err("model_type `prism_hadamard_qwen35` is not supported".to_owned())
}
