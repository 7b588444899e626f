//! LoRA adapters, as mlx-lm and PEFT save them, and their place in a stored model.
//!
//! A fine-tune is its base's files and one more shard, so digests and copies cover the adapter. For each adapted layer
//! the shard has `LAYER.lora_a`, `[input, rank]`, and `LAYER.lora_b`, `[rank, output]`, in f32 and with the scale in it.

mod config;
mod factors;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use safetensors::Dtype;
use safetensors::tensor::TensorView;
use serde_json::{Value, json};

use self::config::AdapterConfig;
use self::factors::Factors;
use crate::fine_tune::MODEL_TYPE;
pub use crate::fine_tune::{FACTOR_ENDS, is_factor};
use crate::folder::JSON_LIMIT;
use crate::limited::{read_config, read_limited};
use crate::normalize::replace;
use crate::template::{TEMPLATE_FILE, template_of};
use crate::{ModelFolder, StoreError, text};

pub const CONFIG_FILE: &str = "adapter_config.json";
/// The weights of mlx-lm, and those of PEFT.
pub const WEIGHT_FILES: [&str; 2] = ["adapters.safetensors", "adapter_model.safetensors"];
/// Trainers save these beside an adapter. They are what it was trained with, so they replace the base's.
pub const TEXT_FILES: [&str; 4] =
    ["tokenizer.json", TOKENIZER_CONFIG, TEMPLATE_FILE, "generation_config.json"];

const SHARD: &str = "model-adapter.safetensors";
const TOKENIZER_CONFIG: &str = "tokenizer_config.json";
/// An adapter is read into memory. One of rank 256 for all layers of a 9B model has 2.6 GB in f32.
pub const MAX_BYTES: u64 = 4 << 30;
const MAX_TEXT_BYTES: u64 = pomona_common::limits::TEXT_BUNDLE_BYTES as u64;

/// An adapter that has been read whole.
#[derive(Debug)]
pub struct Adapter {
    /// Its file of weights, for refusals.
    path: PathBuf,
    layers: BTreeMap<String, Factors>,
    text_files: BTreeMap<&'static str, String>,
    chat_template: String,
}

impl Adapter {
    /// Reads an adapter's folder, or one file of weights in it, such as a checkpoint of mlx-lm.
    ///
    /// # Errors
    /// It is damaged, or more than a plain LoRA.
    pub fn read(path: &Path) -> Result<Self, StoreError> {
        let is_folder = std::fs::metadata(path).map_err(StoreError::io(path))?.is_dir();
        let folder = if is_folder { path } else { path.parent().unwrap_or(path) };
        let config = AdapterConfig::read(&folder.join(CONFIG_FILE))?;
        let path = if is_folder { weights_in(folder, config.weight_file())? } else { path.to_owned() };

        let mut text_files = BTreeMap::new();
        for name in TEXT_FILES.into_iter().filter(|name| folder.join(name).exists()) {
            let file = folder.join(name);
            let text = String::from_utf8(read_limited(&file, MAX_TEXT_BYTES)?);
            text_files.insert(name, text.map_err(|_| StoreError::invalid(&file, "not UTF-8"))?);
        }
        Ok(Self {
            layers: factors::read(&path, &config)?,
            chat_template: chat_template(folder)?,
            text_files,
            path,
        })
    }

    /// Bytes that it adds to a model.
    pub fn bytes(&self) -> u64 {
        self.layers.values().map(|factors| (factors.a.len() + factors.b.len()) as u64).sum()
    }

    /// Turns a folder with the base's files into the fine-tune. Reads only the headers of the base's weights.
    ///
    /// # Errors
    /// The adapter does not fit the base, or the folder cannot be written.
    pub fn add_to(&self, base: &ModelFolder) -> Result<(), StoreError> {
        self.check_fit(base).map_err(|problem| StoreError::invalid(&self.path, problem))?;
        let folder = &base.path;

        let own_template = Some(self.chat_template.clone()).filter(|template| !template.trim().is_empty());
        let template = own_template.map_or_else(|| chat_template(folder), Ok)?;
        for (name, text) in &self.text_files {
            replace(&folder.join(name), text)?;
        }
        if chat_template(folder)? != template {
            replace(&folder.join(TEMPLATE_FILE), &template)?;
        }

        self.write_shard(&folder.join(SHARD))?;
        let path = folder.join("config.json");
        let config: Value = serde_json::from_slice(&read_config(&path, JSON_LIMIT)?)
            .map_err(|error| StoreError::invalid(&path, format!("not JSON: {error}")))?;
        replace(&path, &format!("{:#}\n", json!({ "model_type": MODEL_TYPE, "base": config })))
    }

    fn check_fit(&self, base: &ModelFolder) -> Result<(), String> {
        if base.has_adapter {
            return Err(
                "its base is a fine-tune with an adapter already: name the model that it was trained on"
                    .into(),
            );
        }
        if base.encoder.is_some() {
            return Err(format!("only chat models take adapters: {MERGE}"));
        }
        let mut adapted = BTreeSet::new();
        for (layer, factors) in &self.layers {
            let name = check_layer(base, layer, factors)?;
            if !adapted.insert(name) {
                return Err(format!("it adapts `{layer}` twice, under two names"));
            }
        }
        Ok(())
    }

    fn write_shard(&self, path: &Path) -> Result<(), StoreError> {
        let invalid = |error: safetensors::SafeTensorError| StoreError::invalid(path, error.to_string());
        let mut tensors = Vec::new();
        for (layer, Factors { input, rank, output, a, b }) in &self.layers {
            for (end, (shape, bytes)) in
                FACTOR_ENDS.into_iter().zip([([input, rank], a), ([rank, output], b)])
            {
                let tensor = TensorView::new(Dtype::F32, shape.map(|size| *size).to_vec(), bytes);
                tensors.push((format!("{layer}{end}"), tensor.map_err(invalid)?));
            }
        }
        let bytes = safetensors::serialize(tensors, None).map_err(invalid)?;
        std::fs::write(path, bytes).map_err(StoreError::io(path))
    }
}

/// The way in for a fine-tune that is more than a plain LoRA.
pub const MERGE: &str = "merge it into its base with `mlx_lm.fuse --dequantize` or PEFT's `merge_and_unload`, and pull the result";

/// Returns the name that an adapted layer has in the model.
fn check_layer(base: &ModelFolder, layer: &str, factors: &Factors) -> Result<String, String> {
    let weight = base.config.tensor_name(&format!("{layer}.weight"));
    let Some(name) = weight.as_deref().and_then(|weight| weight.strip_suffix(".weight")) else {
        return Err(format!(
            "`{layer}` is outside the model's text layers, where no adapter is applied: {MERGE}"
        ));
    };
    let found = base.tensors().find(|(own, _)| Some(*own) == weight.as_ref());
    let Some((_, tensor)) = found.filter(|_| name != "lm_head" || !base.is_tied()) else {
        return Err(match name {
            "lm_head" => format!("the base's head is its embedding, so `{layer}` is not applied: {MERGE}"),
            _ => format!("the base has no layer `{layer}`: name the model that it was trained on"),
        });
    };
    if name.starts_with("model.embed_tokens") {
        return Err(format!("adapters on embeddings are not applied, as on `{layer}`: {MERGE}"));
    }
    if has_gguf_row_order(base) && (name.ends_with(".q_proj") || name.ends_with(".k_proj")) {
        return Err(format!("the base has the rows of `{layer}` in GGUF's order: take it in MLX's format"));
    }

    let is_packed = base.dtype(&format!("{name}.scales")).is_some();
    let packing = base.config.quantization.as_ref().and_then(|all| all.of(name)).filter(|_| is_packed);
    let features = match tensor.shape[..] {
        [output, _] if let Some(packing) = packing => {
            [(8 * tensor.bytes).checked_div(output * u64::from(packing.bits)).unwrap_or(0), output]
        }
        [output, input] => [input, output],
        _ => return Err(format!("`{layer}` is not a linear layer: {MERGE}")),
    };
    let [input, output] = features;
    if features != [factors.input as u64, factors.output as u64] {
        return Err(format!(
            "`{layer}` was trained for {} inputs and {} outputs, and the base's has {input} and {output}: name the \
             model that it was trained on",
            factors.input, factors.output
        ));
    }
    Ok(name.to_owned())
}

/// GGUF files of Llama interleave the rotary halves of each head, and no trainer does.
fn has_gguf_row_order(base: &ModelFolder) -> bool {
    let config = || text::optional_json(&base.path.join("config.json")).unwrap_or_default();
    base.config.rope_traditional && config()["model_type"] == "llama"
}

fn weights_in(folder: &Path, name: &str) -> Result<PathBuf, StoreError> {
    let path = folder.join(name);
    if !path.exists() && folder.join("adapter_model.bin").exists() {
        let problem =
            "its weights are a pickle, which is not read: save it again with `safe_serialization=True`";
        return Err(StoreError::invalid(folder, problem));
    }
    Ok(path)
}

fn chat_template(folder: &Path) -> Result<String, StoreError> {
    template_of(folder, &text::optional_json(&folder.join(TOKENIZER_CONFIG))?)
}
