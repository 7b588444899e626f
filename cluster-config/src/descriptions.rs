//! The settings as `pomona config set --help` and the manual list them.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::Config;
use crate::settings::{NAMED_SETTINGS, SETTINGS};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SettingDescription {
    /// `CLASS`, `MODEL` and `NAME` stand for the parts that vary.
    pub key: String,
    /// Empty for a setting that is not set by default. A key with `CLASS` has one for each class.
    pub defaults: Vec<String>,
    pub variables: Vec<&'static str>,
    pub text: &'static str,
}

/// Lists every setting that `pomona config set` takes.
pub fn setting_descriptions() -> Vec<SettingDescription> {
    let home = BTreeMap::from([("HOME".to_owned(), "~".to_owned())]);
    let (config, _) = Config::inspect("", &home);

    let mut listed: Vec<SettingDescription> = Vec::new();
    for (row, (_, value)) in SETTINGS.iter().zip(config.values()) {
        let key = listed_key(row.key);
        let defaults = Vec::from_iter(shown_default(value));
        let variables = row.variables.to_vec();
        if let Some(shared) = listed.iter_mut().find(|earlier| earlier.key == key) {
            shared.defaults.extend(defaults);
            shared.variables.extend(variables);
        } else {
            listed.push(SettingDescription { key, defaults, variables, text: row.description });
        }
    }

    for &(key, default, text) in NAMED_SETTINGS {
        let defaults = Vec::from_iter(default.map(str::to_owned));
        listed.push(SettingDescription { key: key.to_owned(), defaults, variables: Vec::new(), text });
    }
    listed
}

/// The classes have the same knobs, so each knob is listed once.
fn listed_key(key: &str) -> String {
    match key.strip_prefix("engine.").and_then(|rest| rest.split_once('.')) {
        Some((_, knob)) => format!("engine.CLASS.{knob}"),
        None => key.to_owned(),
    }
}

fn shown_default(value: Value) -> Option<String> {
    match value {
        // Every list is empty by default.
        Value::Null | Value::Array(_) => None,
        Value::String(text) => Some(text),
        other => Some(other.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::edit;

    #[test]
    fn named_settings_exist_and_have_their_listed_defaults() {
        let file = "[models.m]\n[cloud.a]\nurl = 'https://a.example'\n[cloud.a.models.m]\nname = 'm'\n";
        let environment = BTreeMap::<String, String>::new();
        let unchanged = Config::load(file, &environment).unwrap();

        for &(key, default, _) in NAMED_SETTINGS {
            let key = key.replace("NAME", "a").replace("MODEL", "m");
            let changed = edit::set(file, &key, default.unwrap_or("1")).unwrap();
            let (config, problems) = Config::inspect(&changed, &environment);
            assert!(!problems.iter().any(|problem| problem.contains("no such setting")), "{problems:?}");
            if default.is_some() {
                assert!(problems.is_empty(), "{problems:?}");
                assert_eq!(config, unchanged, "{key}");
            }
        }
    }
}
