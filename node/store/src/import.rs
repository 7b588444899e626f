//! Turns a GGUF file into a model folder, once.

mod encoders;
mod gemma4;
mod gpt_oss;
mod mapping;
mod names;
mod qwen3_5;
mod write;

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use serde_json::{Map, Value, json};

use self::mapping::{Converted, Mapping, Storage, Values};
use crate::config::with_nearest_model;
use crate::config_error::ConfigError;
use crate::config_gguf::Metadata;
use crate::gguf::Gguf;
use crate::quants::GROUP;
use crate::{
    SUPPORTED_MODELS_HINT, StoreError, encoder, generation_config, mtp, tokenizer_gguf, with_working_encoders,
};

/// Builds the configuration, without its end token and quantisation, and the tensors of one architecture.
type Convert = for<'a> fn(&Metadata<'a>) -> Result<(Value, Vec<Mapping<'a>>), String>;

/// The chat models that the engine runs, by GGUF's names. `gptoss` is Ollama's.
const ARCHITECTURES: [(&str, Convert); 10] = [
    ("llama", like_llama),
    ("qwen2", like_llama),
    ("qwen3", like_llama),
    ("qwen3moe", like_llama),
    ("gemma3", like_llama),
    ("qwen35", qwen3_5::convert),
    ("qwen35moe", qwen3_5::convert),
    ("gemma4", gemma4::convert),
    ("gpt-oss", gpt_oss::convert),
    ("gptoss", gpt_oss::convert),
];
/// Starts of the names of vision and audio tensors, which Ollama keeps in the model's file.
const TOWER_TENSORS: [&str; 7] =
    ["v.", "a.", "mm.", "model.vision_", "model.audio_", "model.embed_vision.", "model.embed_audio."];

/// Writes `config.json`, `model.safetensors`, the files of the tokenizer and the MTP head, if there is one, into
/// `folder`, which must exist. Weights pass through memory in pieces.
///
/// # Errors
/// The file is damaged, of another architecture, or the folder cannot be written.
pub fn import_gguf(file: &Path, folder: &Path) -> Result<(), StoreError> {
    let mut gguf = Gguf::open(file)?;
    keep_text(&mut gguf);
    let plan = plan(&gguf)?;
    write_json(&folder.join("config.json"), &plan.config)?;
    write_tokenizer(&gguf, &plan.tokenizer, folder)?;
    write::safetensors(&gguf, &plan.tensors, &folder.join("model.safetensors"))?;
    if !plan.mtp_head.is_empty() {
        write::safetensors(&gguf, &plan.mtp_head, &folder.join(mtp::FILE))?;
    }
    Ok(())
}

/// Contents of the folder that a file becomes; making it reads no weights.
pub(crate) struct Plan<'a> {
    pub(crate) config: Value,
    tokenizer: tokenizer_gguf::Tokenizer,
    tensors: Vec<Mapping<'a>>,
    mtp_head: Vec<Mapping<'a>>,
}

impl Plan<'_> {
    pub(crate) fn weight_bytes(&self) -> u64 {
        let tensors = self.tensors.iter().chain(&self.mtp_head);
        let sizes = tensors.flat_map(Mapping::parts).map(|part| part.bytes() as u64);
        sizes.fold(0, u64::saturating_add)
    }
}

/// Drops the towers, and markers that have no row in the embedding, as `<image_soft_token>` in Ollama's Gemma 3.
pub(crate) fn keep_text(gguf: &mut Gguf) {
    gguf.tensors.retain(|name, _| !TOWER_TENSORS.iter().any(|part| name.starts_with(part)));
    if let Some(rows) = gguf.tensors.get("token_embd.weight").map(|tensor| tensor.shape[0]) {
        tokenizer_gguf::drop_markers_from(gguf, rows as usize);
    }
}

/// Returns the file's architecture, if the engine runs it.
pub(crate) fn architecture(gguf: &Gguf) -> Result<&str, StoreError> {
    if !encoders::is_encoder(gguf) {
        converter(gguf).map_err(|problem| StoreError::invalid(&gguf.path, problem))?;
    }
    Ok(gguf.architecture())
}

fn converter(gguf: &Gguf) -> Result<Convert, String> {
    if gguf.text("general.type") == Some("adapter") {
        let remedy = "merge it into its base model with llama.cpp's `llama-export-lora`, and pull the result";
        return Err(format!("it is a LoRA adapter, not a whole model: {remedy}"));
    }
    let architecture = gguf.architecture();
    // Pooling type 0 is none.
    let pooling = gguf.number(&format!("{architecture}.pooling_type"));
    if encoder::is_encoder_family(architecture) || pooling.is_some_and(|pooling| pooling > 0.0) {
        return Err(with_working_encoders(&format!(
            "it is an embedding model or reranker (`{architecture}`) that is not read from GGUF"
        )));
    }
    // These keys lie outside the architecture's, whose tensors keep their names and shapes.
    if let Some(key) = gguf.meta.keys().find(|key| key.starts_with("prism.hadamard.")) {
        return Err(format!(
            "`{key}` is not supported, and without it answers would be wrong: take the model in MLX's format"
        ));
    }
    let found = ARCHITECTURES.iter().find(|(name, _)| *name == architecture);
    found.map(|(_, convert)| *convert).ok_or_else(|| {
        let experts = gguf.number(&format!("{architecture}.expert_count"));
        with_nearest_model(
            &json!({ "model_type": architecture, "num_experts": experts.map(|count| count as u64) }),
            &ConfigError::Unsupported(format!(
                "the architecture `{architecture}` is not supported: {SUPPORTED_MODELS_HINT}"
            )),
        )
    })
}

pub(crate) fn plan(gguf: &Gguf) -> Result<Plan<'_>, StoreError> {
    let invalid = |problem: String| StoreError::invalid(&gguf.path, problem);
    let Converted { mut config, tokenizer, tensors } = if encoders::is_encoder(gguf) {
        encoders::convert(gguf).map_err(invalid)?
    } else {
        chat_model(gguf)?
    };
    let (mtp_head, tensors): (Vec<_>, Vec<_>) =
        tensors.into_iter().partition(|tensor| tensor.name.starts_with("mtp."));
    if let Some(section) = quantization(&tensors) {
        config["quantization"] = section;
    }
    Ok(Plan { config, tokenizer, tensors, mtp_head })
}

fn chat_model(gguf: &Gguf) -> Result<Converted<'_>, StoreError> {
    let invalid = |problem: String| StoreError::invalid(&gguf.path, problem);
    let convert = converter(gguf).map_err(invalid)?;
    let tokenizer = tokenizer_gguf::build(gguf)?;
    let architecture = gguf.architecture();
    let (mut config, tensors) = convert(&Metadata { gguf, architecture }).map_err(invalid)?;
    config["eos_token_id"] = json!(tokenizer.eos);
    Ok(Converted { config, tokenizer, tensors })
}

/// Converts the architectures whose tensors only change their names.
fn like_llama<'a>(metadata: &Metadata<'a>) -> Result<(Value, Vec<Mapping<'a>>), String> {
    let config = metadata.config()?;
    let is_gemma = metadata.architecture == "gemma3";
    let own: &[(&str, &str)] = if is_gemma { &[("ffn_norm", "pre_feedforward_layernorm")] } else { &[] };
    let mut tensors = Vec::new();
    for (name, tensor) in &metadata.gguf.tensors {
        let stored = names::decoder(name, own).ok_or_else(|| names::unexpected(name))?;
        // GGUF has 1 + weight; the engine adds the 1 itself.
        let values = if is_gemma && stored.ends_with("norm.weight") { Values::LessOne } else { Values::Kept };
        tensors.push(Mapping::new(stored, tensor).with_values(values));
    }
    Ok((config, tensors))
}

/// Builds the `quantization` field, which lists only the layers that differ from the smallest packing.
fn quantization(tensors: &[Mapping<'_>]) -> Option<Value> {
    let mut layers = BTreeMap::new();
    for tensor in tensors {
        let packing = match tensor.storage() {
            Storage::Floats(_) => continue,
            Storage::Affine { bits } => json!({ "group_size": GROUP, "bits": bits }),
            Storage::Mxfp4 => json!({ "group_size": GROUP, "bits": 4, "mode": "mxfp4" }),
        };
        layers.insert(tensor.name.trim_end_matches(".weight"), packing);
    }
    let default = layers.values().min_by_key(|packing| packing["bits"].as_u64())?;
    let mut section: Map<String, Value> = default.as_object()?.clone();
    for (layer, packing) in layers.iter().filter(|(_, packing)| *packing != default) {
        section.insert((*layer).to_owned(), packing.clone());
    }
    Some(section.into())
}

/// Writes only `tokenizer.json`, `tokenizer_config.json` and, with end tokens and sampling defaults,
/// `generation_config.json`.
///
/// # Errors
/// The tokenizer is of an unsupported kind, or the folder cannot be written.
pub fn import_tokenizer(gguf: &Gguf, folder: &Path) -> Result<(), StoreError> {
    write_tokenizer(gguf, &tokenizer_gguf::build(gguf)?, folder)
}

fn write_tokenizer(
    gguf: &Gguf,
    tokenizer: &tokenizer_gguf::Tokenizer,
    folder: &Path,
) -> Result<(), StoreError> {
    write_json(&folder.join("tokenizer.json"), &tokenizer.tokenizer)?;
    write_json(&folder.join("tokenizer_config.json"), &tokenizer.config)?;
    let mut generation = generation_config::of_gguf(gguf);
    generation.insert("eos_token_id".to_owned(), json!(tokenizer.ends));
    write_json(&folder.join(generation_config::FILE), &generation.into())
}

pub(crate) fn write_json(path: &Path, value: &Value) -> Result<(), StoreError> {
    let text =
        serde_json::to_vec_pretty(value).map_err(|error| StoreError::invalid(path, error.to_string()))?;
    fs::write(path, text).map_err(StoreError::io(path))
}
