//! The knobs of engines.

use std::collections::BTreeMap;

use pomona_common::KnobSet;
use pomona_decide::knob_sets::KnobGroup;
use serde::{Deserialize, Serialize};

use crate::versioned::Version;
use crate::{Access, Changed, Endpoint, Route};

/// The knobs in force, and their history.
pub const SHOW: Endpoint<(), Knobs> = Endpoint::get("/admin/v1/knobs", Access::Member);
/// Sets knobs by name, or restores an earlier version.
pub const CHANGE: Endpoint<KnobChange, Changed> = Endpoint::patch("/admin/v1/knobs", Access::Operator);

pub(crate) const ROUTES: &[Route] = &[SHOW.route, CHANGE.route];

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Knobs {
    /// False while nodes use the knobs of their configurations.
    pub agreed: bool,
    /// The knobs in force; the built-in defaults where nodes differ.
    pub knobs: KnobSet,
    /// The knobs of the connected nodes' configurations, until a version is agreed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub configured: Vec<KnobGroup>,
    pub history: Vec<Version>,
}

/// Knobs by name, such as `batch.window_ms`, on top of the current version or of an earlier one.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct KnobChange {
    pub set: BTreeMap<String, u32>,
    pub to_version: Option<u64>,
    /// Refuses the change unless this version is in force.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub parent: Option<u64>,
    pub by: String,
    /// Makes the change although a gate forbids it.
    pub force: bool,
}
