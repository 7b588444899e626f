//! The chat template of a model folder.

use std::path::Path;

use serde_json::Value;

use crate::StoreError;
use crate::limited::{SMALL_LIMIT, read_limited};

pub(crate) const TEMPLATE_FILE: &str = "chat_template.jinja";

/// Reads the template that the digest covers; sidecars are left to [`crate::normalize()`].
pub(crate) fn template_of(folder: &Path, tokenizer_config: &Value) -> Result<String, StoreError> {
    let file = folder.join(TEMPLATE_FILE);
    if !file.exists() {
        return Ok(chat_template(tokenizer_config));
    }
    String::from_utf8(read_limited(&file, SMALL_LIMIT)?).map_err(|_| StoreError::invalid(&file, "not UTF-8"))
}

/// A template is a string, or a list of named ones of which `default` counts.
pub(crate) fn chat_template(tokenizer_config: &Value) -> String {
    match &tokenizer_config["chat_template"] {
        Value::String(template) => template.clone(),
        Value::Array(named) => named
            .iter()
            .find(|entry| entry["name"] == "default")
            .and_then(|entry| entry["template"].as_str())
            .unwrap_or_default()
            .to_owned(),
        _ => String::new(),
    }
}
