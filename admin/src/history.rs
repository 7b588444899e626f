//! Time series of the nodes.

use std::collections::BTreeMap;

use pomona_common::NodeId;
use serde::{Deserialize, Serialize};

use crate::{Access, Endpoint, Route};

/// One series of every node over the last `span_s` seconds.
pub const HISTORY: Endpoint<(), History, 2> =
    Endpoint::get("/admin/v1/history/{series}/{span_s}", Access::Member);
/// The same for one node.
pub const OF_NODE: Endpoint<(), History, 3> =
    Endpoint::get("/admin/v1/nodes/{node}/history/{series}/{span_s}", Access::Member);

pub(crate) const ROUTES: &[Route] = &[HISTORY.route, OF_NODE.route];

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct History {
    pub series: String,
    /// Names of a point's values: [`HistoryPoint::FIELDS`].
    pub fields: Vec<String>,
    pub nodes: BTreeMap<NodeId, Vec<HistoryPoint>>,
    /// Memory that all histories take at the coordinator.
    pub bytes: usize,
}

/// Aggregate of `step_s` seconds that began `age_s` seconds ago. It is sent as an array.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(from = "PointArray", into = "PointArray")]
pub struct HistoryPoint {
    pub age_s: u64,
    pub step_s: u64,
    pub mean: f32,
    pub max: f32,
}

type PointArray = (u64, u64, f32, f32);

impl HistoryPoint {
    pub const FIELDS: [&str; 4] = ["age_s", "step_s", "mean", "max"];
}

impl From<PointArray> for HistoryPoint {
    fn from((age_s, step_s, mean, max): PointArray) -> Self {
        Self { age_s, step_s, mean, max }
    }
}

impl From<HistoryPoint> for PointArray {
    fn from(point: HistoryPoint) -> Self {
        (point.age_s, point.step_s, point.mean, point.max)
    }
}
