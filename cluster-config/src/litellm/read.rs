//! The text of a configuration, with what it includes and refers to.

use serde_json::{Map, Value};

use super::shown;

/// Included files of one configuration.
const MAX_INCLUDES: usize = 32;

/// Access to the variables and files that a configuration refers to.
pub struct Outside<'a> {
    /// Variables of the environment.
    pub variable: &'a dyn Fn(&str) -> Option<String>,
    /// Texts of files that it includes, or why there is none.
    pub file: &'a dyn Fn(&str) -> Result<String, String>,
}

/// A file as Python reads it: of a key that comes twice, the last one counts.
pub(super) fn sections(text: &str) -> Result<Map<String, Value>, String> {
    let options = serde_saphyr::options! { duplicate_keys: serde_saphyr::DuplicateKeyPolicy::LastWins };
    let file: Value = serde_saphyr::from_str_with_options(text, options)
        .map_err(|error| format!("this is not YAML: {error}"))?;
    match file {
        Value::Object(file) => Ok(file),
        _ => Err("not a LiteLLM configuration: it has no sections".to_owned()),
    }
}

/// The configuration with the files that it includes: their lists are added, what else they say replaces.
pub(super) fn with_included(
    mut file: Map<String, Value>,
    outside: &Outside<'_>,
) -> Result<Map<String, Value>, String> {
    let Some(include) = file.remove("include") else {
        return Ok(file);
    };
    for path in include.as_array().into_iter().flatten().take(MAX_INCLUDES) {
        let path = path.as_str().ok_or_else(|| format!("include: {} is not a file", shown(path)))?;
        let text = (outside.file)(path).map_err(|why| format!("include: {path}: {why}"))?;
        let included = sections(&text).map_err(|why| format!("include: {path}: {why}"))?;
        for (section, value) in included {
            match (file.get_mut(&section), value) {
                (Some(Value::Array(items)), Value::Array(more)) => items.extend(more),
                (_, value) => {
                    file.insert(section, value);
                }
            }
        }
    }
    Ok(file)
}
