//! What the versioned settings of a cluster have in common.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Values by name, on top of the current version or of an earlier one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default, bound(deserialize = "V: Deserialize<'de>"))]
pub struct Change<V> {
    pub set: BTreeMap<String, V>,
    /// The version to start from; 0 is the built-in defaults.
    pub to_version: Option<u64>,
    /// The author for the history; the caller's name if empty.
    pub by: String,
}

impl<V> Default for Change<V> {
    fn default() -> Self {
        Self { set: BTreeMap::new(), to_version: None, by: String::new() }
    }
}

/// An entry of a setting's history.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Version {
    pub version: u64,
    pub by: String,
    /// Seconds since 1970.
    pub at_s: u64,
}
