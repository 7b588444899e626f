//! `config.json` of embedding and rerank models: bidirectional encoders, and Qwen3's embedder and reranker.

pub mod bidirectional;
mod dense;
mod families;
pub(crate) mod modules;
pub(crate) mod qwen3;
mod tensors;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use pomona_common::{EncoderSpec, ModelTask, hex, limits};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use self::bidirectional::BidirectionalConfig;
pub use self::dense::DenseLayer;
use self::families::Family;
use crate::config::{DecoderConfig, with_nearest_model};
use crate::config_error::ConfigError;
use crate::{SUPPORTED_MODELS_HINT, with_working_encoders};

/// Key of the settings that an import folds into `config.json`, where digests and copies cover them.
pub(crate) const SECTION: &str = "pomona_encoder";
/// Room for the special tokens of a pair and a token of each text.
const MIN_TOKENS: u32 = 6;
/// Widest output of a `Dense` module.
const MAX_DENSE_WIDTH: u32 = 1 << 20;

/// The part of an encoder that [`DecoderConfig`] does not describe.
#[derive(Debug, Clone, PartialEq)]
pub struct EncoderConfig {
    /// `None` for Qwen3, which is a decoder with pooling.
    pub bidirectional: Option<BidirectionalConfig>,
    pub pooling: Pooling,
    /// Applied to the pooled vector, before it is normalised.
    pub dense: Vec<DenseLayer>,
    /// Prefixes that a request can select by name.
    pub prompts: BTreeMap<String, String>,
    /// The tokens `yes` and `no`, with [`Pooling::YesNo`].
    pub yes_no: Option<[u32; 2]>,
    pub spec: EncoderSpec,
}

/// The token whose state becomes the vector, or the mean of all.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Pooling {
    Cls,
    Mean,
    Last,
    /// The last token, for its logits of `yes` and `no`. Stored digests cover this name.
    #[serde(rename = "yes and no, which needs Pomona 0.4.0")]
    YesNo,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Section {
    pooling: Option<Pooling>,
    /// Replaces `pooling` in a model with dense layers. Stored digests cover it.
    pooling_before_dense: Option<Pooling>,
    dense: Vec<DenseLayer>,
    prompts: BTreeMap<String, String>,
    yes_no: Option<[u32; 2]>,
    normalize: bool,
    max_tokens: Option<u32>,
    lowercase: bool,
    prefix: String,
    /// A reranker's, as the name of a class of PyTorch.
    activation: Option<String>,
}

impl EncoderConfig {
    /// The spec and the prompts in the place of a chat template, where they reach every endpoint.
    pub(crate) fn as_template(&self) -> String {
        let spec = self.spec.as_template();
        if self.prompts.is_empty() {
            return spec;
        }
        let prompts = hex::encode(json!(self.prompts).to_string());
        format!("{spec}{{# prompts={prompts} #}}")
    }
}

/// Parses the `config.json` of any model. See [`BidirectionalConfig`] for what describes an encoder.
pub(crate) fn parse(bytes: &[u8]) -> Result<(DecoderConfig, Option<EncoderConfig>), String> {
    let json: Value = serde_json::from_slice(bytes).map_err(|error| error.to_string())?;
    parse_json(&json, bytes).map_err(|problem| refusal(&json, &problem))
}

fn parse_json(json: &Value, bytes: &[u8]) -> Result<(DecoderConfig, Option<EncoderConfig>), ConfigError> {
    let has_section = json.get(SECTION).is_some();
    // A Gemma that was stored as a chat model stays one.
    let family = Family::of(json).filter(|family| has_section || *family != Family::EmbeddingGemma);
    let (mut config, blocks) = match family {
        Some(family) => family.resolve(json).map(|(config, blocks)| (config, Some(blocks)))?,
        None => (DecoderConfig::from_json(bytes)?, None),
    };
    let section = match json.get(SECTION) {
        Some(section) => Section::deserialize(section).map_err(|error| format!("{SECTION}: {error}"))?,
        None if blocks.is_some() => Section::default(),
        None => return Ok((config, None)),
    };
    if blocks.is_none() && json["model_type"] != "qwen3" {
        let model_type = json["model_type"].as_str().unwrap_or_default();
        return Err(ConfigError::Unsupported(format!(
            "embedding models of model_type `{model_type}` are not supported: {SUPPORTED_MODELS_HINT}"
        )));
    }
    config.context = config.context.min(section.max_tokens.unwrap_or(u32::MAX));
    let encoder = encoder_of(json, section, &config, blocks)?;
    if !encoder.spec.asks_yes_no {
        // Other encoders need no language model head, and their files often have none.
        config.tie_word_embeddings = Some(true);
    }
    Ok((config, Some(encoder)))
}

fn encoder_of(
    json: &Value,
    section: Section,
    config: &DecoderConfig,
    blocks: Option<BidirectionalConfig>,
) -> Result<EncoderConfig, ConfigError> {
    let has_classifier = is_reranker(json)?;
    let pools_mean = json["model_type"] == "modernbert" && json["classifier_pooling"] == "mean";
    let pooling = match has_classifier {
        true if pools_mean => Pooling::Mean,
        true => Pooling::Cls,
        false => section.pooling.or(section.pooling_before_dense).ok_or(
            "no pooling is known for it: pull the model in the layout of sentence-transformers, with modules.json",
        )?,
    };
    let asks_yes_no = pooling == Pooling::YesNo;
    let is_reranker = has_classifier || asks_yes_no;
    let yes_no = section.yes_no.filter(|_| asks_yes_no);
    let has_answers = yes_no.is_some_and(|[yes, no]| yes.max(no) < config.vocab_size);
    if asks_yes_no && (blocks.is_some() || !has_answers) {
        return Err("the model's head lacks the tokens `yes` and `no`".into());
    }
    if !section.dense.is_empty() && (blocks.is_none() || is_reranker) {
        return Err("module `Dense` is supported only in bidirectional embedding models".into());
    }
    let mut widths = section.dense.iter().map(|layer| layer.width);
    if widths.any(|width| !(1..=MAX_DENSE_WIDTH).contains(&width)) {
        return Err("out_features of a module `Dense` is out of range".into());
    }
    let width = section.dense.last().map_or(config.hidden_size, |layer| layer.width);
    let spec = EncoderSpec {
        task: if is_reranker { ModelTask::Rerank } else { ModelTask::Embedding },
        width: if is_reranker { 1 } else { width },
        max_tokens: config.context,
        is_normalized: section.normalize && !is_reranker,
        has_sigmoid: asks_yes_no || (has_classifier && has_sigmoid(json, section.activation.as_deref())?),
        has_segments: blocks.is_some_and(|blocks| blocks.type_vocab_size > 1),
        lowercase: section.lowercase,
        prefix: section.prefix,
        asks_yes_no,
    };
    check_limits(&spec)?;
    Ok(EncoderConfig {
        bidirectional: blocks,
        pooling,
        dense: section.dense,
        prompts: section.prompts,
        yes_no,
        spec,
    })
}

/// Names working models in the refusal of a configuration, if that is not a chat model's.
pub(crate) fn refusal(json: &Value, problem: &ConfigError) -> String {
    let architecture = json["architectures"][0].as_str().unwrap_or_default();
    let is_headless = architecture.ends_with("Model") && !architecture.ends_with("LMHeadModel");
    let heads = ["ForMaskedLM", "ForSequenceClassification"];
    let is_encoder = json.get(SECTION).is_some()
        || json["model_type"].as_str().is_some_and(is_encoder_family)
        || is_headless
        || heads.iter().any(|head| architecture.ends_with(head));
    if is_encoder { with_working_encoders(&problem.to_string()) } else { with_nearest_model(json, problem) }
}

/// Whether a `model_type`, or the architecture of a GGUF file, is one of embedding models and rerankers.
pub(crate) fn is_encoder_family(family: &str) -> bool {
    family.contains("bert") || family.contains("embed") || matches!(family, "mpnet" | "new" | "gte")
}

/// Judges a bidirectional encoder by `config.json` alone, before its other files are there; `None` for other families.
pub(crate) fn bert_shape(bytes: &[u8]) -> Option<Result<DecoderConfig, ConfigError>> {
    let json: Value = serde_json::from_slice(bytes).ok()?;
    let family = Family::of(&json)?;
    let shape = is_reranker(&json).and_then(|_| family.resolve(&json));
    Some(shape.and_then(|(config, _)| family.check_keys(&json).map(|()| config)))
}

/// Whether it is a bidirectional encoder with a head for one score. Other heads are refused.
fn is_reranker(json: &Value) -> Result<bool, ConfigError> {
    let architecture = json["architectures"][0].as_str().unwrap_or_default();
    let head = architecture.split_once("For").map(|(_, head)| head);
    let family = Family::of(json);
    match head.filter(|_| family.is_some()) {
        None | Some("MaskedLM" | "PreTraining") => Ok(false),
        Some("SequenceClassification") if family != Some(Family::EmbeddingGemma) => {
            let labels = json["id2label"].as_object().map(|labels| labels.len() as u64);
            match labels.or(json["num_labels"].as_u64()).unwrap_or(2) {
                1 => Ok(true),
                labels => Err(format!("it classifies into {labels} labels, and a reranker has one").into()),
            }
        }
        Some(_) => Err(ConfigError::Unsupported(format!(
            "architecture `{architecture}` is not supported: {SUPPORTED_MODELS_HINT}"
        ))),
    }
}

/// Releases of sentence-transformers name the activation in three places, and default to the sigmoid.
fn has_sigmoid(json: &Value, of_section: Option<&str>) -> Result<bool, ConfigError> {
    let named = of_section
        .or(json["sentence_transformers"]["activation_fn"].as_str())
        .or(json["sbert_ce_default_activation_function"].as_str());
    match named.map(class_name) {
        None | Some("Sigmoid") => Ok(true),
        Some("Identity") => Ok(false),
        Some(other) => {
            Err(ConfigError::Unsupported(format!("a reranker's activation `{other}` is not supported")))
        }
    }
}

/// Drops the package from a Python class, since that differs between releases.
fn class_name(path: &str) -> &str {
    path.rsplit('.').next().unwrap_or(path)
}

fn check_limits(spec: &EncoderSpec) -> Result<(), String> {
    let EncoderSpec { width, max_tokens, .. } = *spec;
    if width > limits::VECTOR_WIDTH {
        let most = limits::VECTOR_WIDTH;
        return Err(format!("its vectors have {width} numbers, and the limit is {most}"));
    }
    if max_tokens < MIN_TOKENS {
        return Err(format!("its longest input has {max_tokens} tokens, expected {MIN_TOKENS} or more"));
    }
    Ok(())
}
