//! Which embedding and rerank models cut long inputs by default.

use std::collections::BTreeMap;

use pomona_common::ModelName;
use serde::{Deserialize, Serialize};

use crate::versioned::{Change, Version};
use crate::{Access, Changed, Endpoint, Route};

/// The setting of each embedding and rerank model, and its history.
pub const SHOW: Endpoint<(), TruncatedModels> = Endpoint::get("/admin/v1/truncation", Access::Member);
/// Switches truncation by model, such as `"my-embedder": true`.
pub const CHANGE: Endpoint<Change<bool>, Changed> = Endpoint::patch("/admin/v1/truncation", Access::Operator);
/// The setting of one model, under any name that a client may use.
pub const OF_MODEL: Endpoint<(), TruncatedModels, 1> =
    Endpoint::get("/admin/v1/truncation/{*model}", Access::Member);

pub(crate) const ROUTES: &[Route] = &[SHOW.route, CHANGE.route, OF_MODEL.route];

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TruncatedModels {
    pub version: u64,
    pub truncate: BTreeMap<ModelName, bool>,
    pub history: Vec<Version>,
}
