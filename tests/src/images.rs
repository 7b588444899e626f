//! The engine's tiny models that see, and images as clients send them.

use std::fs;
use std::path::{Path, PathBuf};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use crate::{Machine, root};

/// Context of the pulled models: room for the prompts that caches store and move.
const CONTEXT: u32 = 32_768;

/// A file or a model's folder among the engine's fixtures.
pub fn fixture(name: &str) -> PathBuf {
    root().join("node/engine/tests/vision").join(name)
}

/// Two pictures of one size, so that only their pixels tell their prompts apart.
pub fn pictures() -> [PathBuf; 2] {
    ["gemma3/a.resized.png", "gemma3/b.resized.png"].map(fixture)
}

/// Stores a tiny model under its fixture's name.
pub fn pull(machine: &Machine, model: &str) {
    let folder = tempfile::tempdir().unwrap();
    for file in fs::read_dir(fixture(model)).unwrap() {
        let file = file.unwrap();
        fs::copy(file.path(), folder.path().join(file.file_name())).unwrap();
    }
    let path = folder.path().join("config.json");
    let mut config: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    config["text_config"]["max_position_embeddings"] = CONTEXT.into();
    fs::write(path, config.to_string()).unwrap();
    let source = folder.path().to_string_lossy();
    let (is_stored, _, why) = machine.pomona(&["model", "pull", "--name", model, &source]);
    assert!(is_stored, "{why}");
}

pub fn encode(bytes: &[u8]) -> String {
    STANDARD.encode(bytes)
}

/// A PNG file as a part of a chat's message.
pub fn part(file: &Path) -> Value {
    let url = format!("data:image/png;base64,{}", encode(&fs::read(file).unwrap()));
    json!({ "type": "image_url", "image_url": { "url": url } })
}

/// A chat's message that asks about a PNG file.
pub fn question(file: &Path) -> Value {
    json!({ "role": "user", "content": [part(file), { "type": "text", "text": "Which colour?" }] })
}

/// Whether an endpoint lists a model with `vision`; `None` while it does not list it.
pub fn is_listed_with_vision(port: u16, model: &str) -> Option<bool> {
    let listed: Value = serde_json::from_str(&crate::get_from(port, "/v1/models").1).ok()?;
    let entry = listed["data"].as_array()?.iter().find(|entry| entry["id"] == model)?;
    entry["vision"].as_bool()
}

/// The answer repeats one letter, so no near tie changes it. The log-probabilities of the others tell what the model saw.
pub fn chat(model: &str, messages: &[Value]) -> Value {
    json!({
        "model": model, "messages": messages, "temperature": 0, "max_tokens": 2,
        "logit_bias": { "64": 100 }, "logprobs": true, "top_logprobs": 4,
    })
}

/// The `top_logprobs` of each token of an answer, or of an event of its stream.
pub fn top_logprobs(answer: &Value) -> Vec<Vec<f64>> {
    let items = |list: &Value| list.as_array().cloned().unwrap_or_default();
    let of_token = |token: &Value| -> Vec<f64> {
        let top = items(&token["top_logprobs"]);
        top.iter().map(|entry| entry["logprob"].as_f64().unwrap()).collect()
    };
    let tokens = items(&answer["choices"][0]["logprobs"]["content"]);
    tokens.iter().map(of_token).collect()
}
