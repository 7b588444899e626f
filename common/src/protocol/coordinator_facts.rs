//! Facts about the cluster that a node may skip, under the rules of [`NodeFacts`](super::node_facts::NodeFacts).

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::id::ModelName;

/// Never rename a field or a variant in it: the names are on the wire.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CoordinatorFacts {
    /// Models of the catalogue that only nodes store whose owners decline other people's requests.
    pub withheld: BTreeSet<ModelName>,
    /// Whether no node that serves the team has a model loaded, or would load one on request.
    pub lacks_models: bool,
    /// Whether the cluster has an API key. Rented nodes, which get no keys, learn it only here.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_keys: bool,
}
