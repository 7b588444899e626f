//! `muse_glimmer`.

use super::Family;
use crate::config::DecoderConfig;
use crate::config::fields::Fields;

pub(super) const FAMILY: Family = Family {
    model_types: &["muse_glimmer"],
    example: "",
    resolve,
    ..Family::USUAL
};

fn resolve(_: &Fields<'_>) -> Result<DecoderConfig, String> {
    Err("model_type `muse_glimmer` is not supported".to_owned())
}
