//! Folds the files of sentence-transformers into one section of `config.json`.

use std::collections::BTreeMap;

use serde_json::{Map, Value, json};

use super::dense::DenseLayer;
use super::families::Family;
use super::{SECTION, class_name};
use crate::SUPPORTED_MODELS_HINT;

/// The files beside `config.json`; `Null` for an absent one.
#[derive(Debug, Default)]
pub(crate) struct Sidecars {
    /// `modules.json`.
    pub(crate) modules: Value,
    /// `1_Pooling/config.json`.
    pub(crate) pooling: Value,
    /// `config.json` of the `Dense` modules, by their folders.
    pub(crate) dense: BTreeMap<String, Value>,
    /// `sentence_bert_config.json`.
    pub(crate) transformer: Value,
    /// `config_sentence_transformers.json`.
    pub(crate) model: Value,
    /// `tokenizer_config.json`.
    pub(crate) tokenizer: Value,
}

impl Sidecars {
    /// Class names of the modules, in order.
    pub(super) fn module_names(&self) -> Vec<&str> {
        let modules = self.modules.as_array().into_iter().flatten();
        modules.map(|module| class_name(module["type"].as_str().unwrap_or_default())).collect()
    }

    /// Folders of the `Dense` modules, in order.
    pub(crate) fn dense_folders(&self) -> Vec<&str> {
        let modules = self.modules.as_array().into_iter().flatten();
        let dense = modules.filter(|module| module["type"].as_str().map(class_name) == Some("Dense"));
        dense.map(|module| module["path"].as_str().unwrap_or_default()).collect()
    }

    pub(super) fn max_tokens(&self) -> Option<u32> {
        // Tokenizers without a limit name 1e30.
        let tokens = |value: &Value| u32::try_from(value.as_u64()?).ok();
        tokens(&self.transformer["max_seq_length"]).or(tokens(&self.tokenizer["model_max_length"]))
    }
}

/// Returns the configuration with its section; `None` for a decoder without pooling, and if the section is there already.
pub(crate) fn fold(mut config: Value, files: &Sidecars) -> Result<Option<Value>, String> {
    let family = Family::of(&config);
    let mut modules = files.module_names();
    if modules.is_empty() && family == Some(Family::EmbeddingGemma) {
        modules = vec!["Pooling", "Dense", "Dense", "Normalize"];
    }
    let has_pooling = modules.contains(&"Pooling");
    let is_encoder = has_pooling || family.is_some();
    if !is_encoder || !config.is_object() || config.get(SECTION).is_some() {
        return Ok(None);
    }
    check_modules(&modules)?;
    let prefix = default_prompt(&files.model)?;
    let pools_prompt = files.pooling["include_prompt"] != false;
    if !prefix.is_empty() && !pools_prompt {
        return Err("pooling that leaves out the default prompt (include_prompt) is not supported".into());
    }
    let pooling = match (has_pooling, files.pooling.is_null()) {
        (false, _) => None,
        (true, false) => Some(pooling_of(&files.pooling)?),
        (true, true) => Some(pooling_of_conversion(family)?),
    };
    let dense = match modules.iter().filter(|module| **module == "Dense").count() {
        2 if files.dense.is_empty() && family == Some(Family::EmbeddingGemma) => {
            DenseLayer::of_embedding_gemma(&config)
        }
        _ => dense_layers(files)?,
    };
    let mut section = json!({
        "pooling": pooling,
        "normalize": modules.contains(&"Normalize"),
        "max_tokens": files.max_tokens(),
        "lowercase": files.transformer["do_lower_case"] == true,
        "prefix": prefix,
        "activation": files.model["activation_fn"].as_str(),
    });
    if !dense.is_empty() {
        section["pooling_before_dense"] = section["pooling"].take();
        section["dense"] = json!(dense);
    }
    // Another template would change the digests of stored models.
    let runs_on_older_nodes = dense.is_empty() && matches!(family, None | Some(Family::Bert));
    if pools_prompt
        && !runs_on_older_nodes
        && let Some(prompts) = named_prompts(&files.model)
    {
        section["prompts"] = prompts.clone().into();
    }
    config[SECTION] = section;
    Ok(Some(config))
}

fn check_modules(modules: &[&str]) -> Result<(), String> {
    let known = ["Transformer", "Pooling", "Dense", "Normalize"];
    if let Some(other) = modules.iter().find(|module| !known.contains(module)) {
        return Err(format!("module `{other}` of modules.json is not supported: {SUPPORTED_MODELS_HINT}"));
    }
    let is_misplaced = |pair: &[&str]| pair[1] == "Dense" && !matches!(pair[0], "Pooling" | "Dense");
    if modules.windows(2).any(is_misplaced) {
        Err("module `Dense` of modules.json is supported only right after the pooling".into())
    } else {
        Ok(())
    }
}

fn dense_layers(files: &Sidecars) -> Result<Vec<DenseLayer>, String> {
    let layer = |folder: &str| {
        let config = files.dense.get(folder);
        let config = config.ok_or_else(|| "its config.json is missing".to_owned());
        let layer = config.and_then(DenseLayer::of_config);
        layer.map_err(|problem| format!("module `Dense` in `{folder}`: {problem}"))
    };
    files.dense_folders().into_iter().map(layer).collect()
}

/// Conversions to MLX drop subfolders, and with them the pooling's file.
fn pooling_of_conversion(family: Option<Family>) -> Result<&'static str, String> {
    match family {
        // In a decoder only the last token has seen the whole text.
        None => Ok("last"),
        Some(Family::EmbeddingGemma) => Ok("mean"),
        // Models of these families pool either way, and nothing else in their files says which.
        Some(Family::Bert | Family::Mpnet | Family::ModernBert | Family::NomicBert) => {
            Err("1_Pooling/config.json is missing: copy it from the original model".into())
        }
    }
}

/// Returns `None` if all are empty, as sentence-transformers saves them for a model without prompts.
fn named_prompts(model: &Value) -> Option<&Map<String, Value>> {
    let prompts = model["prompts"].as_object()?;
    prompts.values().any(|prompt| prompt != "").then_some(prompts)
}

pub(super) fn default_prompt(model: &Value) -> Result<&str, String> {
    let Some(name) = model["default_prompt_name"].as_str() else {
        return Ok("");
    };
    let prompt = model["prompts"][name].as_str();
    prompt.ok_or_else(|| format!("config_sentence_transformers.json lacks its default prompt `{name}`"))
}

/// Reads the mode from `pooling_mode`, or from the flags of older releases.
fn pooling_of(file: &Value) -> Result<&'static str, String> {
    let modes: Vec<&str> = match &file["pooling_mode"] {
        Value::String(mode) => vec![mode.as_str()],
        Value::Array(modes) => modes.iter().filter_map(Value::as_str).collect(),
        _ => {
            let flags = file.as_object().into_iter().flatten();
            let set = flags.filter(|(_, value)| value.as_bool() == Some(true));
            set.filter_map(|(key, _)| key.strip_prefix("pooling_mode_")).collect()
        }
    };
    match modes[..] {
        ["cls" | "cls_token"] => Ok("cls"),
        ["mean" | "mean_tokens"] => Ok("mean"),
        ["lasttoken"] => Ok("last"),
        _ => Err(format!(
            "pooling `{}` is not supported, only one of cls, mean and lasttoken",
            modes.join("+")
        )),
    }
}
