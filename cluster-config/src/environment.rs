//! The environment over the file.

use std::collections::BTreeMap;
use std::path::PathBuf;

use pomona_common::ModelName;

use crate::settings::{CLOCK_SCRIPT_VARIABLE, FIRST_MODEL_VARIABLE, SETTINGS};
use crate::{Config, field};

/// Source of variables: the process, or a map in tests.
pub trait Environment {
    /// The value of a variable.
    fn get(&self, name: &str) -> Option<String>;
}

impl Environment for BTreeMap<String, String> {
    fn get(&self, name: &str) -> Option<String> {
        BTreeMap::get(self, name).cloned()
    }
}

/// The text of a variable. An empty one counts as not set.
pub(crate) fn text_of(name: &str, environment: &dyn Environment) -> Option<String> {
    environment.get(name).filter(|text| !text.is_empty())
}

/// Applies the variables; problems are added to `problems`.
pub(crate) fn apply(mut config: Config, environment: &dyn Environment, problems: &mut Vec<String>) -> Config {
    for row in SETTINGS {
        // The first variable wins, so it is read last.
        for name in row.variables.iter().rev() {
            if let Some(text) = text_of(name, environment)
                && let Err(problem) = (row.field)(&mut config).parse(&text)
            {
                problems.push(format!("{name}: {problem}"));
            }
        }
    }
    if let Some(text) = text_of(FIRST_MODEL_VARIABLE, environment) {
        match field::parse::<ModelName>(&text, "a model of the hub, or none") {
            Ok(model) if model.as_str() == "none" => config.first_model = None,
            Ok(model) => config.first_model = Some(model),
            Err(problem) => problems.push(format!("{FIRST_MODEL_VARIABLE}: {problem}")),
        }
    }
    config.clock_script = text_of(CLOCK_SCRIPT_VARIABLE, environment).map(PathBuf::from);
    if config.state.as_os_str().is_empty() {
        let home = environment.get("HOME").unwrap_or_default();
        config.state = PathBuf::from(home).join(".pomona");
    }
    config
}
