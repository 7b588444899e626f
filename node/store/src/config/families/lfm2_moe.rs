//! `lfm2_moe`.

use super::Family;
use crate::config::DecoderConfig;
use crate::config::fields::Fields;

pub(super) const FAMILY: Family = Family {
    model_types: &["lfm2_moe"],
    example: "",
    resolve,
    ..Family::USUAL
};

fn resolve(_: &Fields<'_>) -> Result<DecoderConfig, String> {
    Err("model_type `lfm2_moe` is not supported".to_owned())
}
