//! Finds the family of a `config.json`, and its part for text.

use serde::Deserialize;
use serde_json::{Value, json};

use super::DecoderConfig;
use super::families::Family;
use super::fields::{Fields, TEXT_END_TOKENS, set_defaults};
use crate::config_error::ConfigError;
use crate::layers::Raw;

/// Parses `config.json`. The caller checks the ranges of the result.
pub(super) fn config(json: &[u8]) -> Result<DecoderConfig, ConfigError> {
    let json = serde_json::from_slice(json).map_err(|error| error.to_string())?;
    // The type comes first: the fields of an unknown family are no help in the refusal.
    let (family, mut text) = family_and_text(json)?;
    (family.prepare)(&mut text);
    let raw = Raw::deserialize(&text).map_err(|error| error.to_string())?;
    let activation = raw.hidden_activation.as_deref().or(raw.hidden_act.as_deref());
    if let Some(other) = activation.filter(|named| !family.activations.contains(named)) {
        // Nemotron's key is copied to the usual one.
        let key = if text["mlp_hidden_act"] == other { "mlp_hidden_act" } else { "hidden_act" };
        return Err(ConfigError::Unsupported(format!("{key} `{other}` is not supported")));
    }
    (family.resolve)(&Fields { json: &text, raw: &raw, tensor_names: family.tensor_names() })
}

/// The part for text of a `config.json`, with its canonical `model_type`; `None` unless that type runs.
pub(crate) fn text_section(config: Value) -> Option<Value> {
    let mut text = text_config(config);
    let family = Family::named(&text["model_type"]).ok()?;
    (family.prepare)(&mut text);
    text.as_object_mut()?.insert("model_type".to_owned(), family.model_type().into());
    Some(text)
}

/// The family of a `config.json`, and the part for text as the file has it.
pub(super) fn family_and_text(config: Value) -> Result<(&'static Family, Value), ConfigError> {
    let outer = Family::named(&config["model_type"]).ok();
    let text = text_config(config);
    let family = match outer.filter(|outer| outer.wraps_another) {
        Some(outer) => outer,
        None => Family::named(&text["model_type"])?,
    };
    Ok((family, text))
}

/// Text part of a configuration: multimodal models have a section for it.
fn text_config(mut config: Value) -> Value {
    let outer_type = config["model_type"].as_str().unwrap_or_default();
    let is_smolvlm = matches!(outer_type, "idefics3" | "smolvlm");
    // Their sections may contradict each other about the head, so its tensor decides.
    let ignores_tying = is_smolvlm || outer_type.starts_with("qwen3_vl");
    if let Some(Value::Object(mut text)) = config.get_mut("text_config").map(Value::take)
        && let Value::Object(all) = config
    {
        if let Some(own) = text.get("eos_token_id").cloned() {
            text.insert(TEXT_END_TOKENS.to_owned(), own);
        }
        for (key, value) in all.into_iter().filter(|(key, _)| key != "text_config") {
            match key.as_str() {
                // The text section may list only one of several end tokens.
                "eos_token_id" if !value.is_null() => _ = text.insert(key, value),
                _ => _ = text.entry(key).or_insert(value),
            }
        }
        if ignores_tying {
            text.remove("tie_word_embeddings");
        }
        config = Value::Object(text);
    }
    if is_smolvlm {
        set_defaults(&mut config, llama_defaults());
    }
    config
}

/// The defaults of transformers, which SmolVLM's files leave out.
fn llama_defaults() -> Value {
    json!({
        "hidden_size": 4096, "intermediate_size": 11_008, "num_hidden_layers": 32, "num_attention_heads": 32,
        "vocab_size": 32_000, "rms_norm_eps": 1e-6,
    })
}
