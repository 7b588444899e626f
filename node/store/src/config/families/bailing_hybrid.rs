//! `bailing_hybrid`.

use super::Family;
use crate::config::DecoderConfig;
use crate::config::fields::Fields;

pub(super) const FAMILY: Family = Family {
    model_types: &["bailing_hybrid"],
    example: "",
    resolve,
    ..Family::USUAL
};

fn resolve(_: &Fields<'_>) -> Result<DecoderConfig, String> {
    Err("model_type `bailing_hybrid` is not supported".to_owned())
}
