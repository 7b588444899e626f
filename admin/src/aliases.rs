//! Model aliases.

use std::collections::BTreeMap;

use pomona_common::{AliasPattern, ModelName};
use serde::{Deserialize, Serialize};

use crate::versioned::Version;
use crate::{Access, Changed, Endpoint, Route};

/// The aliases in force, and their history.
pub const SHOW: Endpoint<(), ModelAliases> = Endpoint::get("/admin/v1/aliases", Access::Member);
/// Sets models by alias, such as `"claude-*": "my-model"`; null removes an alias.
pub const CHANGE: Endpoint<AliasChange, Changed> = Endpoint::patch("/admin/v1/aliases", Access::Operator);

pub(crate) const ROUTES: &[Route] = &[SHOW.route, CHANGE.route];

/// As the [change](crate::versioned::Change) of other settings.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct AliasChange {
    pub set: BTreeMap<String, Option<ModelName>>,
    pub to_version: Option<u64>,
    pub by: String,
    /// Lets a name move from a private model to one that is not. Without it, that is a conflict.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub ends_privacy: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModelAliases {
    pub version: u64,
    pub aliases: BTreeMap<AliasPattern, ModelName>,
    pub history: Vec<Version>,
}
