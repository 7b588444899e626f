//! `config.json` of embedding and rerank models: BERT, XLM-RoBERTa, and Qwen3's embedder and reranker.

pub(crate) mod modules;
pub(crate) mod qwen3;
pub(crate) mod tensors;
#[cfg(test)]
mod tests;

use pomona_common::{EncoderSpec, ModelTask, limits};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::config::DecoderConfig;
use crate::{SUPPORTED_MODELS_HINT, with_working_encoders};

/// Key of the settings that an import folds into `config.json`, where digests and copies cover them.
const SECTION: &str = "pomona_encoder";
/// Room for the special tokens of a pair and a token of each text.
const MIN_TOKENS: u32 = 6;

/// The part of an encoder that [`DecoderConfig`] does not describe.
#[derive(Debug, Clone, PartialEq)]
pub struct EncoderConfig {
    /// `None` for Qwen3, which is a decoder with pooling.
    pub bert: Option<BertConfig>,
    pub pooling: Pooling,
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
    /// The last token, for its logits of `yes` and `no`. Older releases refuse the model, and quote this name.
    #[serde(rename = "yes and no, which needs Pomona 0.4.0")]
    YesNo,
}

/// Parameters of BERT and XLM-RoBERTa beyond the shape of their layers.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct BertConfig {
    pub layer_norm_eps: f32,
    /// Rows of the position embedding.
    pub positions: u32,
    /// Position of an input's first token: XLM-RoBERTa counts from behind its padding id.
    pub first_position: u32,
    /// Rows of the token type embedding.
    pub type_vocab_size: u32,
    /// Whether GELU is the approximation with tanh, and not the exact one.
    pub has_tanh_gelu: bool,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Section {
    pooling: Option<Pooling>,
    yes_no: Option<[u32; 2]>,
    normalize: bool,
    max_tokens: Option<u32>,
    lowercase: bool,
    prefix: String,
    /// A reranker's, as the name of a class of PyTorch.
    activation: Option<String>,
}

/// Fields that transformers may leave out.
#[derive(Debug, Deserialize)]
struct RawBert {
    layer_norm_eps: Option<f32>,
    max_position_embeddings: Option<u32>,
    pad_token_id: Option<u32>,
    type_vocab_size: Option<u32>,
    hidden_act: Option<String>,
    position_embedding_type: Option<String>,
    is_decoder: Option<bool>,
}

/// Parses the `config.json` of any model. For BERT, the [`DecoderConfig`] gives only sizes and quantisation.
pub(crate) fn parse(bytes: &[u8]) -> Result<(DecoderConfig, Option<EncoderConfig>), String> {
    let json: Value = serde_json::from_slice(bytes).map_err(|error| error.to_string())?;
    parse_json(&json, bytes).map_err(|problem| refusal(&json, problem))
}

fn parse_json(json: &Value, bytes: &[u8]) -> Result<(DecoderConfig, Option<EncoderConfig>), String> {
    let (mut config, bert) = match is_bert(json) {
        true => bert_of(json).map(|(config, bert)| (config, Some(bert)))?,
        false => (DecoderConfig::parse(bytes)?, None),
    };
    let section = match json.get(SECTION) {
        Some(section) => Section::deserialize(section).map_err(|error| format!("{SECTION}: {error}"))?,
        None if bert.is_some() => Section::default(),
        None => return Ok((config, None)),
    };
    if bert.is_none() && json["model_type"] != "qwen3" {
        let model_type = json["model_type"].as_str().unwrap_or_default();
        return Err(format!(
            "embedding models of model_type `{model_type}` are not supported: {SUPPORTED_MODELS_HINT}"
        ));
    }
    let has_classifier = is_reranker(json)?;
    let pooling = has_classifier.then_some(Pooling::Cls).or(section.pooling).ok_or(
        "no pooling is known for it: pull the model in the layout of sentence-transformers, with modules.json",
    )?;
    config.context = config.context.min(section.max_tokens.unwrap_or(u32::MAX));
    let asks_yes_no = pooling == Pooling::YesNo;
    let is_reranker = has_classifier || asks_yes_no;
    let yes_no = section.yes_no.filter(|_| asks_yes_no);
    let has_answers = yes_no.is_some_and(|[yes, no]| yes.max(no) < config.vocab_size);
    if !asks_yes_no {
        // Other encoders need no language model head, and their files often have none.
        config.tie_word_embeddings = Some(true);
    } else if bert.is_some() || !has_answers {
        return Err("the model's head lacks the tokens `yes` and `no`".into());
    }
    let spec = EncoderSpec {
        task: match is_reranker {
            true => ModelTask::Rerank,
            false => ModelTask::Embedding,
        },
        width: if is_reranker { 1 } else { config.hidden_size },
        max_tokens: config.context,
        is_normalized: section.normalize && !is_reranker,
        has_sigmoid: asks_yes_no || (has_classifier && has_sigmoid(json, section.activation.as_deref())?),
        has_segments: bert.is_some_and(|bert| bert.type_vocab_size > 1),
        lowercase: section.lowercase,
        prefix: section.prefix,
        asks_yes_no,
    };
    check_limits(&spec)?;
    let encoder = EncoderConfig {
        bert,
        pooling,
        yes_no,
        spec,
    };
    Ok((config, Some(encoder)))
}

/// Names working models in the refusal of a configuration, if that is not a chat model's.
pub(crate) fn refusal(json: &Value, problem: String) -> String {
    let architecture = json["architectures"][0].as_str().unwrap_or_default();
    let is_headless = architecture.ends_with("Model") && !architecture.ends_with("LMHeadModel");
    let heads = ["ForMaskedLM", "ForSequenceClassification"];
    let is_encoder = json.get(SECTION).is_some()
        || json["model_type"].as_str().is_some_and(is_encoder_family)
        || is_headless
        || heads.iter().any(|head| architecture.ends_with(head));
    match is_encoder {
        true => with_working_encoders(&problem),
        false => problem,
    }
}

/// Whether a `model_type`, or the architecture of a GGUF file, is one of embedding models and rerankers.
pub(crate) fn is_encoder_family(family: &str) -> bool {
    family.contains("bert") || family.contains("embed") || matches!(family, "mpnet" | "new" | "gte")
}

/// Judges a BERT by `config.json` alone, before its other files are there; `None` for other families.
pub(crate) fn bert_shape(bytes: &[u8]) -> Option<Result<DecoderConfig, String>> {
    let json: Value = serde_json::from_slice(bytes).ok().filter(is_bert)?;
    Some(is_reranker(&json).and_then(|_| Ok(bert_of(&json)?.0)))
}

fn is_bert(json: &Value) -> bool {
    matches!(json["model_type"].as_str(), Some("bert" | "xlm-roberta"))
}

/// Whether it is a BERT with a head for one score. Other heads are refused.
fn is_reranker(json: &Value) -> Result<bool, String> {
    let architecture = json["architectures"][0].as_str().unwrap_or_default();
    let head = architecture.split_once("For").map(|(_, head)| head);
    match head.filter(|_| is_bert(json)) {
        None | Some("MaskedLM" | "PreTraining") => Ok(false),
        Some("SequenceClassification") => {
            let labels = json["id2label"].as_object().map(|labels| labels.len() as u64);
            match labels.or(json["num_labels"].as_u64()).unwrap_or(2) {
                1 => Ok(true),
                labels => Err(format!(
                    "it classifies into {labels} labels, and a reranker has one"
                )),
            }
        }
        Some(_) => Err(format!(
            "architecture `{architecture}` is not supported: {SUPPORTED_MODELS_HINT}"
        )),
    }
}

fn bert_of(json: &Value) -> Result<(DecoderConfig, BertConfig), String> {
    let raw = RawBert::deserialize(json).map_err(|error| error.to_string())?;
    if let Some(kind) = raw.position_embedding_type.filter(|kind| kind != "absolute") {
        return Err(format!("position_embedding_type `{kind}` is not supported"));
    }
    if raw.is_decoder == Some(true) {
        return Err("a BERT with is_decoder is not supported".into());
    }
    let bert = BertConfig {
        layer_norm_eps: raw.layer_norm_eps.unwrap_or(1e-12),
        positions: raw.max_position_embeddings.unwrap_or(512),
        first_position: match json["model_type"] == "bert" {
            true => 0,
            false => raw.pad_token_id.unwrap_or(1).saturating_add(1),
        },
        type_vocab_size: raw.type_vocab_size.unwrap_or(2),
        has_tanh_gelu: match raw.hidden_act.as_deref() {
            None | Some("gelu") => false,
            Some("gelu_new" | "gelu_fast" | "gelu_pytorch_tanh") => true,
            Some(other) => return Err(format!("hidden_act `{other}` is not supported")),
        },
    };
    if !(1..=1024).contains(&bert.type_vocab_size) || bert.first_position > 1024 {
        return Err("type_vocab_size or pad_token_id is out of range".into());
    }
    if !bert.layer_norm_eps.is_finite() || bert.layer_norm_eps <= 0.0 {
        return Err("layer_norm_eps must be positive".into());
    }
    let mut shape = json!({
        "rms_norm_eps": bert.layer_norm_eps,
        "max_position_embeddings": bert.positions.saturating_sub(bert.first_position),
    });
    for key in [
        "hidden_size",
        "intermediate_size",
        "num_hidden_layers",
        "num_attention_heads",
        "vocab_size",
        "quantization",
        "quantization_config",
    ] {
        if let Some(value) = json.get(key) {
            shape[key] = value.clone();
        }
    }
    let config = DecoderConfig::parse(shape.to_string().as_bytes())?;
    if !config.hidden_size.is_multiple_of(config.num_attention_heads) {
        return Err("hidden_size is not a multiple of num_attention_heads".into());
    }
    Ok((config, bert))
}

/// Releases of sentence-transformers name the activation in three places, and default to the sigmoid.
fn has_sigmoid(json: &Value, of_section: Option<&str>) -> Result<bool, String> {
    let named = of_section
        .or(json["sentence_transformers"]["activation_fn"].as_str())
        .or(json["sbert_ce_default_activation_function"].as_str());
    match named.map(class_name) {
        None | Some("Sigmoid") => Ok(true),
        Some("Identity") => Ok(false),
        Some(other) => Err(format!("a reranker's activation `{other}` is not supported")),
    }
}

/// Drops the package from a Python class, since that differs between releases.
fn class_name(path: &str) -> &str {
    path.rsplit('.').next().unwrap_or(path)
}

fn check_limits(spec: &EncoderSpec) -> Result<(), String> {
    let EncoderSpec {
        width, max_tokens, ..
    } = *spec;
    if width > limits::VECTOR_WIDTH {
        let most = limits::VECTOR_WIDTH;
        return Err(format!(
            "its vectors have {width} numbers, and the limit is {most}"
        ));
    }
    if max_tokens < MIN_TOKENS {
        return Err(format!(
            "its longest input has {max_tokens} tokens, expected {MIN_TOKENS} or more"
        ));
    }
    Ok(())
}
