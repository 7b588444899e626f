//! A configuration as a list of settings, by their keys in the file.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use toml::Table;

use crate::environment::text_of;
use crate::settings::{self, KEYLESS_VARIABLES, SETTINGS};
use crate::{Config, Environment};

/// A value in effect, and where it comes from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Setting {
    /// The key in the file, or the name of a variable that has none.
    pub key: String,
    /// `Null` if it is not set.
    pub value: Value,
    pub source: Source,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    Default,
    File,
    Variable(&'static str),
    /// Chosen with `pomona listen`.
    Listen,
    /// TLS that an endpoint served at an earlier start.
    Remembered,
}

/// The variable of this environment that overrides a key.
pub fn overriding_variable(key: &str, environment: &dyn Environment) -> Option<&'static str> {
    let row = settings::by_key(key)?;
    row.variables.iter().copied().find(|name| text_of(name, environment).is_some())
}

/// Whether a key lies in a table that the user names.
pub(crate) fn is_named(key: &str) -> bool {
    key.starts_with("models.") || key.starts_with("cloud.")
}

impl Config {
    /// Lists the settings of this configuration, which was loaded from `file` and `environment`.
    pub fn settings(&self, file: &str, environment: &dyn Environment) -> Vec<Setting> {
        let mut written = BTreeMap::new();
        flatten("", &file.parse::<Table>().unwrap_or_default(), &mut written);
        let mut settings = Vec::new();
        for (key, value) in self.values() {
            let source = match overriding_variable(&key, environment) {
                Some(name) => Source::Variable(name),
                None if written.contains_key(&key) => Source::File,
                None => Source::Default,
            };
            settings.push(Setting { key, value, source });
        }
        for (key, value) in written.into_iter().filter(|(key, _)| is_named(key)) {
            let value = match value.as_str() {
                Some(text) if may_be_secret(&key, text) => json!("(hidden)"),
                _ => value,
            };
            let source = Source::File;
            settings.push(Setting { key, value, source });
        }
        for name in KEYLESS_VARIABLES {
            if let Some(text) = text_of(name, environment) {
                let source = Source::Variable(name);
                settings.push(Setting { key: name.to_owned(), value: Value::String(text), source });
            }
        }
        settings
    }

    /// Every fixed key with its value.
    pub(crate) fn values(&self) -> Vec<(String, Value)> {
        // The table reaches fields only for writing.
        let mut copy = self.clone();
        SETTINGS.iter().map(|row| (row.key.to_owned(), (row.field)(&mut copy).show())).collect()
    }
}

fn flatten(prefix: &str, table: &Table, values: &mut BTreeMap<String, Value>) {
    for (name, value) in table {
        let key = format!("{prefix}{name}");
        if let Some(table) = value.as_table() {
            flatten(&format!("{key}."), table, values);
        } else {
            values.insert(key, serde_json::to_value(value).unwrap_or_default());
        }
    }
}

/// No setting holds a secret, but people paste a cloud's key into its table.
fn may_be_secret(key: &str, text: &str) -> bool {
    let is_of_name = |c: char| c.is_ascii_uppercase() || c.is_ascii_digit() || c == '_';
    match key.rsplit('.').next().unwrap_or_default() {
        "url" => text.contains(['@', '?']),
        "key_env" => !text.chars().all(is_of_name),
        "key_file" => !text.contains('/'),
        "name" | "input" | "output" | "authorities" | "max_tokens_field" | "draft_model" => false,
        _ => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn setting(file: &str, variables: &[(&str, &str)], key: &str) -> (Value, Source) {
        let owned = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
        let environment: BTreeMap<String, String> = variables.iter().map(owned).collect();
        let settings = Config::inspect(file, &environment).0.settings(file, &environment);
        let found = settings.into_iter().find(|setting| setting.key == key).unwrap();
        (found.value, found.source)
    }

    #[test]
    fn a_setting_names_its_strongest_source() {
        let (key, file) = ("engine.batch.window_ms", "[engine.batch]\nwindow_ms = 70");
        assert_eq!(setting("", &[], key), (json!(50), Source::Default));
        let (short, long) = ("BATCH_WINDOW_MS", "MLX_BATCH_BATCH_WINDOW_MS");
        assert_eq!(setting(file, &[(short, "")], key), (json!(70), Source::File));
        let both = [(short, "80"), (long, "90")];
        assert_eq!(setting(file, &both, key), (json!(90), Source::Variable(long)));
    }

    #[test]
    fn each_variable_changes_the_key_that_it_is_listed_for() {
        let texts = ["200", "true", "false", "127.0.0.1:9", "cluster", "echo", "off", "never", "http://a"];
        for row in SETTINGS {
            let default = setting("", &[], row.key).0;
            for name in row.variables {
                let changes = |text: &&str| setting("", &[(*name, *text)], row.key).0 != default;
                assert!(texts.iter().any(changes), "{name}");
                assert!(settings::variable_names().any(|known| known == *name), "{name}");
            }
        }
    }

    #[test]
    fn coordinators_from_a_variable_name_it_as_their_source() {
        let name = "POMONA_COORDINATORS";
        let found = setting("", &[(name, "127.0.0.1:9")], "node.coordinators");
        assert_eq!(found, (json!(["127.0.0.1:9"]), Source::Variable(name)));
    }

    #[test]
    fn no_two_keys_share_a_field() {
        let defaults = Config::inspect("", &BTreeMap::<String, String>::new()).0;
        let texts =
            ["201", "true", "false", "127.0.0.1:9", "cluster", "echo", "off", "never", "http://a", "manual"];
        for row in SETTINGS {
            let changed = texts.iter().find_map(|text| {
                let mut config = defaults.clone();
                (row.field)(&mut config).parse(text).ok()?;
                (config != defaults).then_some(config)
            });
            let pairs = changed.unwrap().values().into_iter().zip(defaults.values());
            let keys: Vec<_> = pairs.filter(|(new, old)| new != old).map(|((key, _), _)| key).collect();
            assert_eq!(keys, [row.key]);
        }
    }

    #[test]
    fn a_pasted_cloud_key_is_hidden() {
        let file = "[cloud.a]\nurl = 'https://me:sk-1@a.example'\nkey_env = 'sk-1'\napi_key = 'sk-1'\n\
                    [cloud.b]\nkey_env = 'B_KEY'";
        for key in ["cloud.a.url", "cloud.a.key_env", "cloud.a.api_key"] {
            assert_eq!(setting(file, &[], key).0, "(hidden)");
        }
        assert_eq!(setting(file, &[], "cloud.b.key_env").0, "B_KEY");
    }
}
