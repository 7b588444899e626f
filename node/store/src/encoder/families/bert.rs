//! BERT (Devlin et al., 2019) and XLM-RoBERTa.

use serde_json::{Value, json};

use super::fields;
use crate::config::DecoderConfig;
use crate::config_error::ConfigError;
use crate::encoder::bidirectional::{
    BidirectionalConfig, EncoderActivation, EncoderNames, NormKind, NormNames, PositionTable, UpNames,
};

pub(super) const NAMES: EncoderNames = EncoderNames {
    words: "embeddings.word_embeddings",
    embedding_norm: Some("embeddings.LayerNorm"),
    relative_bias: None,
    final_norm: None,
    layers: "encoder.layer",
    qkv: &["attention.self.query", "attention.self.key", "attention.self.value"],
    qk_norms: None,
    out: "attention.output.dense",
    attention_norms: NormNames::of_sum("attention.output.LayerNorm"),
    up: UpNames::Ungated("intermediate.dense"),
    down: "output.dense",
    mlp_norms: NormNames::of_sum("output.LayerNorm"),
};

pub(super) fn resolve(json: &Value) -> Result<(DecoderConfig, BidirectionalConfig), ConfigError> {
    let first_position = if json["model_type"] == "bert" {
        0
    } else {
        fields::count(json, "pad_token_id")?.unwrap_or(1).saturating_add(1)
    };
    if first_position > 1024 {
        return Err("pad_token_id is out of range".into());
    }
    counting_from(json, first_position)
}

/// A BERT whose first token has this position.
pub(super) fn counting_from(
    json: &Value,
    first: u32,
) -> Result<(DecoderConfig, BidirectionalConfig), ConfigError> {
    let fixed = [("position_embedding_type", json!("absolute")), ("is_decoder", json!(false))];
    fields::check_fixed(json, &fixed)?;
    let rows = fields::count(json, "max_position_embeddings")?.unwrap_or(512);
    let blocks = BidirectionalConfig {
        names: &NAMES,
        norm: NormKind::Layer { has_bias: true },
        activation: fields::activation(json, "hidden_act", EncoderActivation::Gelu)?,
        position_table: Some(PositionTable { rows, first }),
        type_vocab_size: fields::token_types(json, 1)?,
        head_activation: None,
    };
    let own = json!({
        "rms_norm_eps": fields::positive(json, &["layer_norm_eps"], 1e-12)?,
        "max_position_embeddings": rows.saturating_sub(first),
    });
    Ok((fields::shape(json, own)?, blocks))
}
