//! The families of bidirectional encoders. Each file maps a `config.json` onto shared blocks.

mod bert;
mod embedding_gemma;
mod fields;
mod modernbert;
mod mpnet;
mod nomic_bert;

use serde_json::Value;

use super::bidirectional::BidirectionalConfig;
use crate::config::{DecoderConfig, unknown_keys};
use crate::config_error::ConfigError;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Family {
    /// XLM-RoBERTa too.
    Bert,
    Mpnet,
    NomicBert,
    ModernBert,
    EmbeddingGemma,
}

impl Family {
    /// Returns `None` for a decoder.
    pub(super) fn of(json: &Value) -> Option<Self> {
        match json["model_type"].as_str()? {
            "bert" | "xlm-roberta" => Some(Self::Bert),
            "mpnet" => Some(Self::Mpnet),
            "nomic_bert" => Some(Self::NomicBert),
            "modernbert" => Some(Self::ModernBert),
            "gemma3_text" if json["use_bidirectional_attention"] == true => Some(Self::EmbeddingGemma),
            _ => None,
        }
    }

    /// Refuses keys that would change the vectors, and that no block reads. Only a pull asks.
    pub(super) fn check_keys(self, json: &Value) -> Result<(), ConfigError> {
        let own = match self {
            // BERT's files have collected keys for years. Its variants have tensors of their own, which are checked.
            Self::Bert => return Ok(()),
            Self::Mpnet => mpnet::KEYS,
            Self::NomicBert => nomic_bert::KEYS,
            Self::ModernBert => modernbert::KEYS,
            Self::EmbeddingGemma => embedding_gemma::KEYS,
        };
        let known = format!("{own} sbert_ce_default_activation_function");
        let unknown = json.as_object().map(|keys| unknown_keys(keys, &known));
        match unknown.unwrap_or_default().first() {
            Some(key) => Err(ConfigError::Unsupported(format!(
                "`{key}` is not supported, and results would be wrong otherwise"
            ))),
            None => Ok(()),
        }
    }

    pub(super) fn resolve(self, json: &Value) -> Result<(DecoderConfig, BidirectionalConfig), ConfigError> {
        match self {
            Self::Bert => bert::resolve(json),
            Self::Mpnet => mpnet::resolve(json),
            Self::NomicBert => nomic_bert::resolve(json),
            Self::ModernBert => modernbert::resolve(json),
            Self::EmbeddingGemma => embedding_gemma::resolve(json),
        }
    }
}
