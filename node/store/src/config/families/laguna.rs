//! `laguna`.

use super::Family;
use crate::config::DecoderConfig;
use crate::config::fields::Fields;

pub(super) const FAMILY: Family = Family {
    model_types: &["laguna"],
    example: "",
    resolve,
    ..Family::USUAL
};

fn resolve(_: &Fields<'_>) -> Result<DecoderConfig, String> {
    Err("model_type `laguna` is not supported".to_owned())
}
