//! Brings a published folder into the layout that every release reads, before it enters a store. Stored folders stay as
//! they are, so their digests keep matching the catalogue.

mod own_head;

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use safetensors::SafeTensors;
use serde_json::Value;

use crate::encoder::modules::{self, Sidecars};
use crate::encoder::qwen3::{self, Candidate, Recognized};
use crate::folder::{self, JSON_LIMIT, ModelFolder, shards};
use crate::{Provenance, StoreError, generation_config, limited, template, text, with_working_encoders};

/// Files of multimodal processors that may hold the only chat template, the preferred one first.
pub const TEMPLATE_SIDECARS: [&str; 2] = ["chat_template.json", "processor_config.json"];

/// Files of sentence-transformers that describe an embedding or rerank model.
pub const ENCODER_SIDECARS: [&str; 4] = [MODULES_FILE, TRANSFORMER_FILE, MODEL_FILE, POOLING_FILE];
const MODULES_FILE: &str = "modules.json";
const TRANSFORMER_FILE: &str = "sentence_bert_config.json";
const MODEL_FILE: &str = "config_sentence_transformers.json";
const PUBLISHED_POOLING_FILE: &str = "1_Pooling/config.json";
const POOLING_FILE: &str = "pooling_config.json";
/// Files of sentence-transformers in subfolders, and their names in a store, which has none.
pub const ENCODER_SUBFILES: [(&str, &str); 7] = [
    (PUBLISHED_POOLING_FILE, POOLING_FILE),
    ("2_Dense/config.json", "2_Dense.json"),
    ("2_Dense/model.safetensors", "2_Dense.safetensors"),
    ("3_Dense/config.json", "3_Dense.json"),
    ("3_Dense/model.safetensors", "3_Dense.safetensors"),
    ("4_Dense/config.json", "4_Dense.json"),
    ("4_Dense/model.safetensors", "4_Dense.safetensors"),
];
/// The weights of a `Dense` module are read into memory. EmbeddingGemma's have 9 MB.
const DENSE_LIMIT: u64 = 1 << 30;

/// The optional files of a stored model that are no JSON, each with its fault. Their contents are ignored.
pub fn ignored_files(folder: &Path) -> Vec<(&'static str, String)> {
    let fault = |name: &'static str| Some((name, generation_config::json_fault(&folder.join(name))?));
    [generation_config::FILE].into_iter().chain(TEMPLATE_SIDECARS).filter_map(fault).collect()
}

impl ModelFolder {
    /// Opens a folder as its makers publish it, with an encoder's settings and without leftover shards. Writes nothing.
    ///
    /// # Errors
    /// As [`ModelFolder::open`], or it has modules that are not supported.
    pub fn open_published(path: &Path) -> Result<Self, StoreError> {
        let config = match encoder_files(path, &Provenance::default())? {
            Some(files) => files.config.to_string().into_bytes(),
            None => limited::read_config(&path.join("config.json"), JSON_LIMIT)?,
        };
        Self::with_config(path, &config, folder::published_tensor_files)
    }
}

/// Returns an encoder's `config.json` with its settings; `None` if the files stay as they are.
fn encoder_files(path: &Path, provenance: &Provenance) -> Result<Option<Recognized>, StoreError> {
    let config = limited::read_limited(&path.join("config.json"), JSON_LIMIT)?;
    // Opening the folder reports a damaged file.
    let Ok(config) = serde_json::from_slice::<Value>(&config) else {
        return Ok(None);
    };
    let sidecars = sidecars(path)?;
    let refused = |problem: String| StoreError::invalid(path, with_working_encoders(&problem));
    if let Some(config) = modules::fold(config.clone(), &sidecars).map_err(refused)? {
        return Ok(Some(Recognized { config, tokenizer: None }));
    }
    if !qwen3::is_candidate(&config) {
        return Ok(None);
    }
    // Vetting reports a missing or damaged tokenizer.
    let tokenizer = text::tokenizer_json(path).unwrap_or_default();
    let Ok(tokenizer) = serde_json::from_slice::<Value>(&tokenizer) else {
        return Ok(None);
    };
    let template = template::template_of(path, &sidecars.tokenizer)?;
    let candidate = Candidate {
        config: &config,
        files: &sidecars,
        tokenizer: &tokenizer,
        template: &template,
        provenance,
    };
    candidate.recognize().map_err(refused)
}

fn sidecars(path: &Path) -> Result<Sidecars, StoreError> {
    let read = |name: &str| text::optional_json(&path.join(name));
    let mut subfiles = BTreeMap::new();
    for (published, stored) in ENCODER_SUBFILES {
        let name = if path.join(published).exists() { published } else { stored };
        if let Some(folder) = published.strip_suffix("/config.json")
            && path.join(name).exists()
        {
            subfiles.insert(folder.to_owned(), read(name)?);
        }
    }
    Ok(Sidecars {
        modules: read(MODULES_FILE)?,
        pooling: subfiles.remove("1_Pooling").unwrap_or_default(),
        dense: subfiles,
        transformer: read(TRANSFORMER_FILE)?,
        model: read(MODEL_FILE)?,
        tokenizer: read("tokenizer_config.json")?,
    })
}

/// Turns the weights of `Dense` modules into shards, so that digests and copies cover them.
fn store_dense_weights(path: &Path) -> Result<(), StoreError> {
    for (_, stored) in ENCODER_SUBFILES {
        let file = path.join(stored);
        let Some(module) = stored.strip_suffix(".safetensors").filter(|_| file.exists()) else {
            continue;
        };
        let number = sidecars(path)?.dense_folders().iter().position(|folder| *folder == module);
        if let Some(number) = number
            && !has_tensor(path, &format!("dense.{number}.weight"))?
        {
            write_dense_shard(&file, number, &path.join(format!("model-dense-{number}.safetensors")))?;
        }
        fs::remove_file(&file).map_err(StoreError::io(&file))?;
    }
    Ok(())
}

fn has_tensor(path: &Path, name: &str) -> Result<bool, StoreError> {
    let files = folder::tensor_files(path)?;
    Ok(files.iter().any(|file| file.tensors.contains_key(name)))
}

fn write_dense_shard(file: &Path, number: usize, shard: &Path) -> Result<(), StoreError> {
    let bytes = limited::read_limited(file, DENSE_LIMIT)?;
    let tensors =
        SafeTensors::deserialize(&bytes).map_err(|error| StoreError::invalid(file, error.to_string()))?;
    let renamed = tensors.tensors().into_iter().map(|(name, tensor)| {
        let part = name.trim_prefix("linear.");
        (format!("dense.{number}.{part}"), tensor)
    });
    safetensors::serialize_to_file(renamed, None, shard)
        .map_err(|error| StoreError::invalid(shard, error.to_string()))
}

/// Writes an encoder's settings into `config.json`. [`normalize()`] does that too, but knows none of the model's names.
///
/// # Errors
/// It is an encoder that is not supported, or the folder cannot be read or written.
pub fn normalize_encoder(path: &Path, provenance: &Provenance) -> Result<(), StoreError> {
    store_dense_weights(path)?;
    let Some(Recognized { config, tokenizer }) = encoder_files(path, provenance)? else {
        return Ok(());
    };
    if let Some(tokenizer) = tokenizer {
        replace(&path.join("tokenizer.json"), &tokenizer.to_string())?;
    }
    replace(&path.join("config.json"), &format!("{config:#}\n"))
}

/// Files are replaced, never written through: they may be links.
pub(crate) fn replace(file: &Path, content: &str) -> Result<(), StoreError> {
    if file.exists() {
        fs::remove_file(file).map_err(StoreError::io(file))?;
    }
    fs::write(file, content).map_err(StoreError::io(file))
}

/// Writes `chat_template.jinja` if only a sidecar has a template, folds an encoder's sidecars into `config.json`, unties
/// a trained head, and deletes a stale index.
///
/// # Errors
/// A shard is missing or damaged, a module is not supported, or the folder cannot be read or written.
pub fn normalize(path: &Path) -> Result<(), StoreError> {
    if shards::has_stale_index(path, &folder::tensor_files(path)?)? {
        let index = path.join(shards::INDEX);
        fs::remove_file(&index).map_err(StoreError::io(&index))?;
    }
    normalize_encoder(path, &Provenance::default())?;
    if let Some(config) = own_head::untied_config(&ModelFolder::open(path)?)? {
        replace(&path.join("config.json"), &format!("{config:#}\n"))?;
    }
    let tokenizer_config = text::optional_json(&path.join("tokenizer_config.json"))?;
    if !template::template_of(path, &tokenizer_config)?.trim().is_empty() {
        return Ok(());
    }
    let in_sidecar =
        |name: &&str| Some(template::chat_template(&text::optional_json(&path.join(name)).ok()?));
    let sidecars = TEMPLATE_SIDECARS.iter().filter_map(in_sidecar);
    // An empty `chat_template.jinja` hides the tokenizer's template.
    let mut templates = std::iter::once(template::chat_template(&tokenizer_config)).chain(sidecars);
    let Some(template) = templates.find(|template| !template.trim().is_empty()) else {
        return Ok(());
    };
    replace(&path.join(template::TEMPLATE_FILE), &template)
}
