//! `[models."NAME"]`: how this node runs a model.

use std::collections::BTreeMap;

use pomona_common::ModelName;
use toml::Value;

use crate::reader::Reader;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ModelConfig {
    /// Bits of a quantised KV cache; `None` is the default of 16.
    pub kv_bits: Option<u8>,
    /// A smaller model in this node's store that drafts tokens.
    pub draft_model: Option<ModelName>,
}

pub(crate) fn models(reader: &mut Reader<'_>, value: &Value) -> BTreeMap<ModelName, ModelConfig> {
    reader.by_model("models", value, |reader, section, model, value| {
        let mut config = ModelConfig::default();
        reader.nested(section, value, |reader, name, value| {
            match name.strip_prefix(section).unwrap_or_default() {
                ".kv_bits" => {
                    let bits = match value.as_integer() {
                        Some(8) => Some(Some(8)),
                        Some(16) => Some(None),
                        _ => None,
                    };
                    reader.expect(name, bits, "8 or 16, without quotes", &mut config.kv_bits);
                }
                ".draft_model" => {
                    let draft = value.as_str().and_then(|text| text.parse::<ModelName>().ok());
                    let other = draft.filter(|draft| draft != model).map(Some);
                    let expected = "the name of another model, as `pomona model list` shows it";
                    reader.expect(name, other, expected, &mut config.draft_model);
                }
                // TOML splits a bare key at its dots.
                _ if value.is_table() => reader.problems.push(format!(
                    "{name}: no such setting; put a model's name in quotes, as in [models.\"Qwen3.5-9B\"]"
                )),
                _ => return false,
            }
            true
        });
        config
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Config, ConfigError};

    fn load(file: &str) -> Result<Config, ConfigError> {
        Config::load(file, &BTreeMap::<String, String>::new())
    }

    #[test]
    fn model_settings_are_read_by_name() -> Result<(), Box<dyn std::error::Error>> {
        let file =
            "[models.\"a/large-3.5\"]\nkv_bits = 8\ndraft_model = \"a/small\"\n[models.b]\nkv_bits = 16";
        let large = ModelConfig { kv_bits: Some(8), draft_model: Some("a/small".parse()?) };
        let expected = [("a/large-3.5".parse()?, large), ("b".parse()?, ModelConfig::default())];
        assert_eq!(load(file)?.models, BTreeMap::from(expected));
        Ok(())
    }

    #[test]
    fn wrong_model_settings_are_refused_with_a_remedy() {
        for (file, expected) in [
            ("[models.m]\nkv_bits = 4", "models.m.kv_bits: must be 8 or 16"),
            ("[models.m]\nkv_bits = '8'", "without quotes"),
            ("[models.m]\ndraft_model = 'm'", "another model"),
            ("[models.m]\ndraft_model = '../m'", "another model"),
            ("[models.m]\nbits = 8", "models.m.bits: no such setting"),
            ("[models.m3.5]\nkv_bits = 8", "in quotes"),
            ("[models.'m n']", "not a valid model name"),
            ("[models]\nkv_bits = 8", "models.kv_bits: must be a table"),
        ] {
            let problems = load(file).map_or_else(|error| error.problems, |_| Vec::new());
            assert!(problems.len() == 1 && problems[0].contains(expected), "{file}: {problems:?}");
        }
    }
}
