//! Folds the files of sentence-transformers into one section of `config.json`.

use serde_json::{Value, json};

use super::{SECTION, class_name, is_bert};
use crate::SUPPORTED_MODELS_HINT;

/// The files beside `config.json`; `Null` for an absent one.
#[derive(Debug, Default)]
pub(crate) struct Sidecars {
    /// `modules.json`.
    pub(crate) modules: Value,
    /// `1_Pooling/config.json`.
    pub(crate) pooling: Value,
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
        modules
            .map(|module| class_name(module["type"].as_str().unwrap_or_default()))
            .collect()
    }

    pub(super) fn max_tokens(&self) -> Option<u32> {
        // Tokenizers without a limit name 1e30.
        let tokens = |value: &Value| u32::try_from(value.as_u64()?).ok();
        tokens(&self.transformer["max_seq_length"]).or(tokens(&self.tokenizer["model_max_length"]))
    }
}

/// Returns the configuration with its section; `None` for a decoder without pooling, and if the section is there already.
pub(crate) fn fold(mut config: Value, files: &Sidecars) -> Result<Option<Value>, String> {
    let modules = files.module_names();
    let has_pooling = modules.contains(&"Pooling");
    let is_encoder = has_pooling || is_bert(&config);
    if !is_encoder || !config.is_object() || config.get(SECTION).is_some() {
        return Ok(None);
    }
    let known = ["Transformer", "Pooling", "Normalize"];
    if let Some(other) = modules.iter().find(|module| !known.contains(module)) {
        return Err(format!(
            "module `{other}` of modules.json is not supported: {SUPPORTED_MODELS_HINT}"
        ));
    }
    let prefix = default_prompt(&files.model)?;
    if !prefix.is_empty() && files.pooling["include_prompt"] == false {
        return Err("pooling that leaves out the default prompt (include_prompt) is not supported".into());
    }
    let pooling = match (has_pooling, files.pooling.is_null()) {
        (false, _) => None,
        (true, false) => Some(pooling_of(&files.pooling)?),
        // Conversions to MLX drop subfolders. In a decoder only the last token has seen the whole text.
        (true, true) if !is_bert(&config) => Some("last"),
        (true, true) => {
            return Err("1_Pooling/config.json is missing: copy it from the original model".into());
        }
    };
    config[SECTION] = json!({
        "pooling": pooling,
        "normalize": modules.contains(&"Normalize"),
        "max_tokens": files.max_tokens(),
        "lowercase": files.transformer["do_lower_case"] == true,
        "prefix": prefix,
        "activation": files.model["activation_fn"].as_str(),
    });
    Ok(Some(config))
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
            set.filter_map(|(key, _)| key.strip_prefix("pooling_mode_"))
                .collect()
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
