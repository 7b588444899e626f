//! Changes single settings in the text of a file. Its comments and order stay.

use serde_json::Value as Json;
use toml_edit::{Array, Document, DocumentMut, Item, Key, Table, TableLike, Value};

use crate::settings::key_of_variable;
use crate::values::is_named;
use crate::{file, settings};

/// Similarity from which a key is offered for a misspelt one.
const MIN_SIMILARITY: f64 = 0.6;

/// Why a setting cannot be changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EditError {
    #[error("the file is not TOML; correct it in an editor: {0}")]
    Syntax(String),
    #[error("`{0}` is not a setting: `pomona config` lists them")]
    Unknown(String),
    #[error("`{key}` is not a setting: did you mean `{nearest}`?")]
    Misspelt { key: String, nearest: String },
    #[error("`{0}` is not a table in the file: remove it with `pomona config unset {0}`")]
    NotATable(String),
}

/// Returns the file with `key` set to `text`, read as the type of that key. The value is not validated.
///
/// # Errors
/// The key is unknown, or the file is not TOML.
pub fn set(file: &str, key: &str, text: &str) -> Result<String, EditError> {
    let path = path(key);
    let mut value = typed(&path.join("."), text)?;
    let mut document: DocumentMut = file.parse().map_err(syntax)?;
    let Some((leaf, parents)) = path.split_last() else {
        return Err(EditError::Unknown(key.to_owned()));
    };
    let mut table: &mut dyn TableLike = document.as_table_mut();
    for (depth, name) in parents.iter().enumerate() {
        if !table.contains_key(name) {
            let mut new = Table::new();
            new.set_implicit(true);
            table.insert(name, Item::Table(new));
        }
        let inner = table.get_mut(name).and_then(Item::as_table_like_mut);
        table = inner.ok_or_else(|| EditError::NotATable(parents[..=depth].join(".")))?;
    }
    if let Some(old) = table.get_mut(leaf).and_then(Item::as_value_mut) {
        *value.decor_mut() = old.decor().clone();
        *old = value;
    } else {
        table.insert(leaf, Item::Value(value));
    }
    Ok(document.to_string())
}

/// Returns the file without `key`, which may also be a table, or a misspelt key that the file has.
///
/// # Errors
/// The key is neither known nor in the file, or the file is not TOML.
pub fn unset(file: &str, key: &str) -> Result<String, EditError> {
    let path = path(key);
    let document = Document::parse(file).map_err(syntax)?;
    let (mut item, mut is_inline) = (document.as_item(), false);
    for name in &path {
        is_inline |= item.is_value();
        match item.get(name.as_str()) {
            Some(inner) => item = inner,
            None if is_section(&path.join(".")) => return Ok(file.to_owned()),
            None => return default(&path.join(".")).map(|_| file.to_owned()),
        }
    }
    // Only its own lines are cut: toml_edit would also remove the comments above it.
    if let Some(span) = item.span().filter(|_| item.is_value() && !is_inline) {
        let start = file[..span.start].rfind('\n').map_or(0, |at| at + 1);
        let rest = file[span.end..].split_once('\n').map_or("", |(_, rest)| rest);
        return Ok([&file[..start], rest].concat());
    }
    let mut document = document.into_mut();
    remove(document.as_table_mut(), &path);
    Ok(document.to_string())
}

/// A key as `pomona config` lists it.
pub fn plain_key(key: &str) -> String {
    path(key).join(".")
}

fn is_section(key: &str) -> bool {
    is_named(&format!("{key}.")) || settings::is_section(key)
}

fn remove(table: &mut dyn TableLike, path: &[String]) {
    let Some((name, rest)) = path.split_first() else {
        return;
    };
    if rest.is_empty() {
        table.remove(name);
    } else if let Some(inner) = table.get_mut(name).and_then(Item::as_table_like_mut) {
        remove(inner, rest);
    }
}

fn syntax(error: toml_edit::TomlError) -> EditError {
    EditError::Syntax(error.to_string())
}

/// Splits a key at its dots. A model's name keeps its own without quotes, which a shell would remove.
fn path(key: &str) -> Vec<String> {
    if let Some(keys) = Key::parse(key).ok().filter(|_| key.contains(['"', '\''])) {
        return keys.iter().map(|key| key.get().to_owned()).collect();
    }
    let parts: Vec<&str> = key.split('.').collect();
    match parts.as_slice() {
        ["models", model @ .., leaf] if !model.is_empty() => {
            vec!["models".into(), model.join("."), (*leaf).into()]
        }
        ["cloud", cloud, "models", model @ .., leaf] if !model.is_empty() => {
            vec!["cloud".into(), (*cloud).into(), "models".into(), model.join("."), (*leaf).into()]
        }
        other => other.iter().map(|part| (*part).to_owned()).collect(),
    }
}

fn typed(key: &str, text: &str) -> Result<Value, EditError> {
    let default = default(key)?;
    let literal = text.parse::<Value>().ok();
    if matches!(default, Some(Json::Array(_))) || key == "security.metrics_keys" {
        let items = text.split(',').map(str::trim).filter(|item| !item.is_empty());
        let list = Value::Array(items.collect::<Array>());
        return Ok(literal.filter(Value::is_array).unwrap_or(list));
    }
    let takes_number = matches!(key, "engine.kv_budget_mib" | "node.max_slowdown");
    let is_text = matches!(default, Some(Json::String(_) | Json::Null)) && !takes_number;
    Ok(literal.filter(|_| !is_text).unwrap_or_else(|| Value::from(text)))
}

/// The default of a known key; `None` in the tables of models and clouds.
fn default(key: &str) -> Result<Option<Json>, EditError> {
    if is_named(key) {
        return Ok(None);
    }
    let values = file::default().values();
    if let Some((_, value)) = values.iter().find(|(known, _)| known == key) {
        return Ok(Some(value.clone()));
    }
    let similarity = |known: &str| {
        let leaf = known.rsplit('.').next().unwrap_or_default();
        let of = |text: &str| strsim::normalized_damerau_levenshtein(key, text);
        of(known).max(of(leaf))
    };
    let scored = values.iter().map(|(known, _)| (similarity(known), known.as_str()));
    let nearest = scored.filter(|(score, _)| *score >= MIN_SIMILARITY).max_by(|a, b| a.0.total_cmp(&b.0));
    Err(match nearest.map(|(_, known)| known).or(key_of_variable(key)) {
        Some(nearest) => EditError::Misspelt { key: key.to_owned(), nearest: nearest.to_owned() },
        None => EditError::Unknown(key.to_owned()),
    })
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::collections::BTreeMap;

    use super::*;
    use crate::Config;

    const FILE: &str = "# Ours.\n[node]\n# On the label.\nname = \"a\"  # short\noffload = true\n";

    fn load(file: &str) -> Config {
        Config::load(file, &BTreeMap::<String, String>::new()).unwrap()
    }

    #[test]
    fn comments_and_order_survive_changes() {
        let renamed = set(FILE, "node.name", "b").unwrap();
        assert_eq!(renamed, FILE.replace("\"a\"", "\"b\""));
        assert!(set(FILE, "engine.batch.queue", "9").unwrap().starts_with(FILE));
        let without = unset(FILE, "node.name").unwrap();
        assert_eq!(without, "# Ours.\n[node]\n# On the label.\noffload = true\n");
        assert_eq!(unset(FILE, "tls").unwrap(), FILE);
        assert_eq!(unset(FILE, "engine.tune").unwrap(), FILE);
    }

    #[test]
    fn every_listed_key_can_be_set_to_its_default() {
        let defaults = load("");
        for (key, value) in defaults.values() {
            let text = match value {
                Json::String(text) => text,
                Json::Number(_) | Json::Bool(_) => value.to_string(),
                _ => continue,
            };
            assert_eq!(load(&set("", &key, &text).unwrap()), defaults, "{key}");
        }
    }

    #[test]
    fn a_value_takes_the_type_of_its_key() {
        let with = |key: &str, text: &str| load(&set("", key, text).unwrap());
        for name in ["42", "true", "Ada's \"mini\"\n[tls]"] {
            assert_eq!(with("node.name", name).node_name, name);
        }
        for list in ["http://a, http://b", "['http://a', 'http://b']"] {
            assert_eq!(with("http.origins", list).origins, ["http://a", "http://b"]);
        }
        assert!(!with("engine.kv_budget_mib", "2048").automatic_kv_budget);
        for key in ["models.a/b-3.5.kv_bits", "models.\"a/b-3.5\".kv_bits"] {
            let models = with(key, "8").models;
            assert!(models.keys().map(|name| name.as_str()).eq(["a/b-3.5"]));
        }
    }

    #[test]
    fn inline_tables_and_dotted_keys_are_edited_in_place() {
        for file in ["node = { name = 'a', offload = false }\n", "node.name = 'a'\nnode.offload = false"] {
            assert_eq!(load(&set(file, "node.name", "b").unwrap()).node_name, "b");
            let config = load(&unset(file, "node.name").unwrap());
            assert!(config.node_name.is_empty() && !config.offload, "{file}");
            assert!(load(&unset(file, "node").unwrap()).offload, "{file}");
        }
    }

    #[test]
    fn a_misspelt_key_gets_the_nearest_one_and_can_be_removed() {
        for key in ["node.ofload", "offload", "POMONA_OFFLOAD"] {
            let error = set("", key, "false").unwrap_err().to_string();
            assert!(error.contains("mean `node.offload`"), "{error}");
        }
        assert_eq!(unset("", "zzz"), Err(EditError::Unknown("zzz".into())));
        assert_eq!(unset("zzz = 1\n", "zzz").unwrap(), "");
        assert_matches!(set("[", "node.name", "a"), Err(EditError::Syntax(_)));
    }
}
