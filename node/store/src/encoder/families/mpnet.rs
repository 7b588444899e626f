//! MPNet (Song et al., 2020): a BERT without token types, whose scores have a bias by distance.

use serde_json::{Value, json};

use super::{bert, fields};
use crate::config::DecoderConfig;
use crate::config_error::ConfigError;
use crate::encoder::bidirectional::{BidirectionalConfig, EncoderNames, NormNames};

/// Keys that are read, or that do not matter to an encoder.
pub(super) const KEYS: &str = "relative_attention_num_buckets";

const NAMES: EncoderNames = EncoderNames {
    relative_bias: Some("encoder.relative_attention_bias"),
    qkv: &["attention.attn.q", "attention.attn.k", "attention.attn.v"],
    out: "attention.attn.o",
    attention_norms: NormNames::of_sum("attention.LayerNorm"),
    ..bert::NAMES
};
/// Behind the padding id, which is 1 whatever the configuration says.
const FIRST_POSITION: u32 = 2;

pub(super) fn resolve(json: &Value) -> Result<(DecoderConfig, BidirectionalConfig), ConfigError> {
    fields::check_fixed(json, &[("relative_attention_num_buckets", json!(32))])?;
    let (config, of_bert) = bert::counting_from(json, FIRST_POSITION)?;
    let blocks = BidirectionalConfig { names: &NAMES, type_vocab_size: 0, ..of_bert };
    Ok((config, blocks))
}
