//! Tokenizer, template and special tokens of a model folder.

use std::path::Path;

use pomona_common::limits;
use pomona_common::protocol::control::TextBundle;
use serde_json::Value;

use crate::config::DecoderConfig;
use crate::limited::{SMALL_LIMIT, read_limited};
use crate::template::template_of;
use crate::{StoreError, generation_config};

/// Where a publisher whose own tokenizer is Python code keeps the usual files, as Qwen 4's does.
const TOKENIZER_SUBFILES: [&str; 3] = [
    "tokenizer-compat/tokenizer.json",
    "tokenizer-compat/tokenizer_config.json",
    "tokenizer-compat/chat_template.jinja",
];

const NO_TOKENIZER: &str = "it is missing, and tokenizer.model, vocab.json or tekken.json is not read in its place: copy it \
    from the original model, or write it with `AutoTokenizer.from_pretrained(FOLDER).save_pretrained(FOLDER)` of \
    Python's transformers";

/// The published files of a subfolder that stand in for those which a model lacks at its top.
pub fn tokenizer_subfiles(has: impl Fn(&str) -> bool) -> Vec<&'static str> {
    let stands_in = |path: &&str| has(path) && path.split_once('/').is_some_and(|(_, name)| !has(name));
    TOKENIZER_SUBFILES.into_iter().filter(stands_in).collect()
}

/// Reads tokenizer, template and special tokens of a folder.
///
/// # Errors
/// `tokenizer.json` is missing or a file is not JSON.
pub fn text_bundle(folder: &Path, config: &DecoderConfig) -> Result<TextBundle, StoreError> {
    let tokenizer_json = tokenizer_json(folder)?;
    let tokenizer_config = optional_json(&folder.join("tokenizer_config.json"))?;
    let generation_config = generation_config::read(folder)?;
    let chat_template = template_of(folder, &tokenizer_config)?;
    let eos_token = token_text(&tokenizer_config["eos_token"]);
    let mut stop_tokens = config.eos_token_ids.clone();
    for id in
        ids(&generation_config["eos_token_id"]).into_iter().chain(added_token_id(&tokenizer_json, &eos_token))
    {
        if !stop_tokens.contains(&id) {
            stop_tokens.push(id);
        }
    }
    Ok(TextBundle {
        bos_token: token_text(&tokenizer_config["bos_token"]),
        eos_token,
        add_bos: tokenizer_config["add_bos_token"].as_bool().unwrap_or(false),
        chat_template,
        stop_tokens,
        tokenizer_json,
        vocab: config.vocab_size,
    })
}

pub(crate) fn tokenizer_json(folder: &Path) -> Result<Vec<u8>, StoreError> {
    let limit = limits::TEXT_BUNDLE_BYTES as u64 - SMALL_LIMIT;
    let [in_subfolder, ..] = TOKENIZER_SUBFILES.map(|file| folder.join(file));
    let file = folder.join("tokenizer.json");
    // A dangling link is named by the error of the read.
    match [&file, &in_subfolder].into_iter().find(|path| path.exists() || path.is_symlink()) {
        None if folder.is_dir() => Err(StoreError::invalid(&file, NO_TOKENIZER)),
        found => read_limited(found.unwrap_or(&file), limit),
    }
}

pub(crate) fn optional_json(path: &Path) -> Result<Value, StoreError> {
    if !path.exists() {
        return Ok(Value::Null);
    }
    serde_json::from_slice(&read_limited(path, SMALL_LIMIT)?)
        .map_err(|error| StoreError::invalid(path, format!("not JSON: {error}")))
}

/// A special token is a string, or an object with its content.
fn token_text(value: &Value) -> String {
    value.as_str().or_else(|| value["content"].as_str()).unwrap_or_default().to_owned()
}

fn ids(value: &Value) -> Vec<u32> {
    let one = |value: &Value| value.as_u64().and_then(|id| u32::try_from(id).ok());
    match value {
        Value::Array(ids) => ids.iter().filter_map(one).collect(),
        id => one(id).into_iter().collect(),
    }
}

fn added_token_id(tokenizer_json: &[u8], content: &str) -> Option<u32> {
    #[derive(serde::Deserialize)]
    struct Added {
        id: u32,
        content: String,
    }
    #[derive(serde::Deserialize)]
    struct Head {
        #[serde(default)]
        added_tokens: Vec<Added>,
    }
    let head: Head = serde_json::from_slice(tokenizer_json).ok()?;
    head.added_tokens
        .into_iter()
        .find(|token| !content.is_empty() && token.content == content)
        .map(|token| token.id)
}
