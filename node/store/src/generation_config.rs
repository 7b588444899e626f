//! `generation_config.json`: end tokens and sampling defaults. No digest covers it, and bad content is ignored.

use std::path::Path;

use pomona_common::{FamilySampling, FamilyTraits, SamplingDefaults};
use serde_json::{Map, Value};

use crate::gguf::Gguf;
use crate::limited::read_config;
use crate::{StoreError, config, template};

pub(crate) const FILE: &str = "generation_config.json";
const FILE_LIMIT: u64 = 4 * 1024 * 1024;

/// Keys below `general.sampling` in a GGUF file, with their fields here.
const GGUF_KEYS: [(&str, &str); 7] = [
    ("temp", "temperature"),
    ("top_p", "top_p"),
    ("top_k", "top_k"),
    ("min_p", "min_p"),
    ("penalty_repeat", "repetition_penalty"),
    ("penalty_present", "presence_penalty"),
    ("penalty_freq", "frequency_penalty"),
];

/// Reads a model's own sampling defaults, without values that a request could not have. If it has none, returns its
/// [family's](FamilySampling::complete). Nothing is written, so stored models need no new pull and keep their digests.
///
/// # Errors
/// The folder or a file cannot be read.
pub fn sampling_defaults(folder: &Path) -> Result<SamplingDefaults, StoreError> {
    std::fs::metadata(folder).map_err(StoreError::io(folder))?;
    let own = defaults_of(&read(folder)?);
    if !own.is_empty() {
        return Ok(own);
    }
    Ok(family_sampling(folder)?.map_or(own, FamilySampling::complete))
}

fn family_sampling(folder: &Path) -> Result<Option<FamilySampling>, StoreError> {
    let Some(section) =
        config::text_section(crate::fine_tune::into_base(read_json(&folder.join("config.json"))?))
    else {
        return Ok(None);
    };
    let chat_template = template::template_of(folder, &read_json(&folder.join("tokenizer_config.json"))?)?;
    Ok(FamilySampling::of(FamilyTraits {
        model_type: section["model_type"].as_str().unwrap_or_default(),
        vocab_size: section["vocab_size"].as_u64().unwrap_or_default(),
        intermediate_size: section["intermediate_size"].as_u64().unwrap_or_default(),
        chat_template: &chat_template,
    }))
}

pub(crate) fn read(folder: &Path) -> Result<Value, StoreError> {
    read_json(&folder.join(FILE))
}

/// Returns null for a file that is absent, too long or not JSON.
fn read_json(path: &Path) -> Result<Value, StoreError> {
    match read_config(path, FILE_LIMIT) {
        Ok(bytes) => Ok(parse(&bytes)),
        Err(StoreError::Invalid { .. }) => Ok(Value::Null),
        Err(StoreError::Io { source, .. }) if source.kind() == std::io::ErrorKind::NotFound => {
            Ok(Value::Null)
        }
        Err(error) => Err(error),
    }
}

/// Why an optional file is no JSON. `None` also for a file that is missing.
pub(crate) fn json_fault(path: &Path) -> Option<String> {
    let bytes = read_config(path, FILE_LIMIT).ok()?;
    Some(try_parse(&bytes).err()?.to_string())
}

fn parse(bytes: &[u8]) -> Value {
    try_parse(bytes).unwrap_or_default()
}

fn try_parse(bytes: &[u8]) -> serde_json::Result<Value> {
    // Python writes these words for numbers, and editors a byte order mark.
    let words = ["-Infinity", "Infinity", "NaN"];
    let text = String::from_utf8_lossy(bytes).into_owned();
    let text = words.iter().fold(text, |text, word| text.replace(word, "null"));
    serde_json::from_str(text.trim_start_matches('\u{feff}'))
}

fn defaults_of(config: &Value) -> SamplingDefaults {
    // transformers then decodes greedily, whatever the temperature.
    let is_greedy = config["do_sample"].as_bool() == Some(false);
    let mut defaults = SamplingDefaults::default();
    for field in SamplingDefaults::FIELDS {
        let value = match field {
            "temperature" if is_greedy => Some(0.0),
            _ => config[field].as_f64(),
        };
        if let Some(value) = value {
            // A bad value loses only itself.
            let _ = defaults.set(field, value);
        }
    }
    defaults
}

/// Sampling fields of a GGUF file.
pub(crate) fn of_gguf(gguf: &Gguf) -> Map<String, Value> {
    let field = |(key, field): (&str, &str)| {
        let value = gguf.number(&format!("general.sampling.{key}"))? as f32;
        // Through text, so that 0.95 in 32 bits stays 0.95.
        let value: serde_json::Number = value.to_string().parse().ok()?;
        Some((field.to_owned(), value.into()))
    };
    GGUF_KEYS.into_iter().filter_map(field).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde_json::json;

    use super::*;
    use crate::gguf::MetaValue;

    #[test]
    fn invalid_values_are_dropped_individually() -> Result<(), Box<dyn std::error::Error>> {
        let folder = tempfile::tempdir()?;
        assert!(sampling_defaults(folder.path())?.is_empty());
        assert!(sampling_defaults(&folder.path().join("gone")).is_err());
        for (file, expected) in [
            (r#"{"do_sample":true,"top_k":20,"top_p":0.95}"#, json!({ "top_k": 20.0, "top_p": 0.95 })),
            (r#"{"do_sample":false,"temperature":0.7}"#, json!({ "temperature": 0.0 })),
            (r#"{"temperature":9,"top_p":0,"top_k":-1,"min_p":0.5}"#, json!({ "min_p": 0.5 })),
            (r#"{"temperature":"hot","top_p":[1],"top_k":2.5,"min_p":null}"#, json!({})),
            ("\u{feff}{\"temperature\":NaN,\"top_p\":-Infinity,\"top_k\":3.0}", json!({ "top_k": 3.0 })),
            ("[1]", json!({})),
            ("{", json!({})),
            ("", json!({})),
        ] {
            std::fs::write(folder.path().join(FILE), file)?;
            assert_eq!(json!(sampling_defaults(folder.path())?), expected, "{file}");
        }
        Ok(())
    }

    #[test]
    fn family_values_apply_only_without_own_ones() -> Result<(), Box<dyn std::error::Error>> {
        let folder = tempfile::tempdir()?;
        let config = json!({ "model_type": "qwen3_5", "text_config": { "model_type": "qwen3_5_text" } });
        std::fs::write(folder.path().join("config.json"), config.to_string())?;
        let family = sampling_defaults(folder.path())?;
        let recommended = FamilySampling::recognize(&family).map(FamilySampling::values);
        assert_eq!(json!(recommended), json!({ "temperature": 0.6, "top_p": 0.95, "top_k": 20.0 }));
        for (file, expected) in [
            (r#"{"eos_token_id":1,"do_sample":true}"#, json!(family)),
            (r#"{"top_k":"many"}"#, json!(family)),
            ("{", json!(family)),
            (r#"{"top_p":0.5}"#, json!({ "top_p": 0.5 })),
            (r#"{"do_sample":false}"#, json!({ "temperature": 0.0 })),
        ] {
            std::fs::write(folder.path().join(FILE), file)?;
            assert_eq!(json!(sampling_defaults(folder.path())?), expected, "{file}");
        }
        Ok(())
    }

    #[test]
    fn the_family_follows_the_text_section_and_the_template() -> Result<(), Box<dyn std::error::Error>> {
        let folder = tempfile::tempdir()?;
        let small = json!({ "model_type": "mistral", "vocab_size": 131_072, "intermediate_size": 32_768 });
        for (config, template, temperature) in [
            (json!({ "model_type": "mistral3", "text_config": small }), "", Some(0.15)),
            (json!({ "model_type": "qwen3" }), "<think>", Some(0.6)),
            (json!({ "model_type": "qwen3_next" }), "", Some(0.7)),
            (json!({ "model_type": "qwen3_5_moe" }), "", Some(0.6)),
            (json!({ "model_type": "gemma3_text" }), "", Some(1.0)),
            (json!({ "model_type": "gemma4_unified" }), "", Some(1.0)),
            (json!({ "model_type": "gpt_oss" }), "", Some(1.0)),
            (json!({ "model_type": "glm4_moe" }), "", Some(0.6)),
            (json!({ "model_type": "minimax_m2" }), "", Some(1.0)),
            (json!({ "model_type": "lfm2" }), "", Some(0.3)),
            (json!({ "model_type": "llama", "vocab_size": 128_256 }), "", Some(0.6)),
            (json!({ "model_type": "llama", "vocab_size": 49_152 }), "", None),
            (json!({ "model_type": "bert" }), "", None),
            (json!([1]), "", None),
        ] {
            std::fs::write(folder.path().join("config.json"), config.to_string())?;
            let tokenizer_config = json!({ "chat_template": template });
            std::fs::write(folder.path().join("tokenizer_config.json"), tokenizer_config.to_string())?;
            assert_eq!(sampling_defaults(folder.path())?.get("temperature"), temperature, "{config}");
        }
        Ok(())
    }

    #[test]
    fn sampling_defaults_are_read_from_gguf() {
        let meta = [
            ("temp", MetaValue::Float(0.7_f32.into())),
            ("top_k", MetaValue::Int(20)),
            ("penalty_repeat", MetaValue::Float(1.05_f32.into())),
            ("top_p", MetaValue::Float(f64::NAN)),
            ("min_p", MetaValue::Text("low".into())),
        ];
        let meta = meta.map(|(key, value)| (format!("general.sampling.{key}"), value));
        let config = of_gguf(&Gguf::of(meta.into(), BTreeMap::new()));
        let expected = json!({ "temperature": 0.7, "top_k": 20.0, "repetition_penalty": 1.05 });
        assert_eq!(json!(defaults_of(&config.into())), expected);
    }
}
