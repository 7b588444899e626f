//! Versioned settings that the cluster agrees on, as operators see and change them.

use std::collections::BTreeMap;

use pomona_common::Versioned;
use pomona_decide::Sets;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{AdminError, bad_request};

/// A change: values by name, on top of the current version or of an earlier one.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, default, bound = "V: Deserialize<'de>")]
pub(super) struct Change<V> {
    pub(super) set: BTreeMap<String, V>,
    pub(super) to_version: Option<u64>,
    pub(super) by: String,
}

impl<V> Default for Change<V> {
    fn default() -> Self {
        Self {
            set: BTreeMap::new(),
            to_version: None,
            by: String::new(),
        }
    }
}

/// Author and time of each version, the newest last.
pub(super) fn history<T: Versioned>(sets: &Sets<T>) -> Vec<Value> {
    let made = sets.0.iter();
    made.map(|made| json!({ "version": made.set.version(), "by": made.by, "at_s": made.at_s }))
        .collect()
}

/// Set that a change starts from: the current one, or `to_version`, where 0 stands for the built-in defaults.
pub(super) fn base_set<T: Versioned + Default>(
    sets: &Sets<T>,
    to_version: Option<u64>,
) -> Result<T, AdminError> {
    match to_version {
        None => Ok(sets.in_force()),
        Some(0) => Ok(T::default()),
        Some(version) => sets.get(version).cloned().ok_or_else(|| {
            bad_request(format!(
                "version {version} is not remembered: see `pomona {}`",
                T::SHOWN_BY
            ))
        }),
    }
}

/// Refuses a set that contradicts itself.
pub(super) fn reject_problems(problems: &[String]) -> Result<(), AdminError> {
    if problems.is_empty() {
        return Ok(());
    }
    Err(bad_request(problems.join("; ")))
}
