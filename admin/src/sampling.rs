//! Sampling defaults of models, and their overrides.

use std::collections::BTreeMap;

use pomona_common::{Effort, ModelName, SamplingDefaults};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::versioned::{Change, Version};
use crate::{Access, Changed, Endpoint, Route};

/// The overrides of sampling defaults, and their history.
pub const SHOW: Endpoint<(), Overrides> = Endpoint::get("/admin/v1/sampling", Access::Member);
/// Sets fields by model, such as `"my-model": {"top_k": 20}`; null removes all overrides of a model.
pub const CHANGE: Endpoint<Change<Option<FieldChanges>>, Changed> =
    Endpoint::patch("/admin/v1/sampling", Access::Operator);
/// Each field's value in force, and its source.
pub const OF_MODEL: Endpoint<(), ModelSampling, 1> =
    Endpoint::get("/admin/v1/sampling/{*model}", Access::Member);

pub(crate) const ROUTES: &[Route] = &[SHOW.route, CHANGE.route, OF_MODEL.route];

/// Values by field: numbers, or a word for `reasoning_effort`. Null removes a field's override.
pub type FieldChanges = BTreeMap<String, Value>;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Overrides {
    pub version: u64,
    pub overrides: BTreeMap<ModelName, SamplingDefaults>,
    pub reasoning_efforts: Option<BTreeMap<ModelName, Effort>>,
    pub history: Vec<Version>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ModelSampling {
    pub model: ModelName,
    /// The values in the model's files; `None` if no node can tell.
    pub own: Option<SamplingDefaults>,
    pub in_force: BTreeMap<String, FieldValue>,
    /// The operators' default; without one, the model's template decides.
    pub reasoning_effort: Option<Effort>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct FieldValue {
    pub value: f64,
    /// `operator`, `model`, `family` or `built-in`.
    pub source: String,
}
