//! Usage of the whole cluster.

use std::time::Duration;

use pomona_ledger::{FoundRequests, RequestQuery, Summary, Totals, UsageSeries};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{Access, Endpoint, Route};

/// Covers fetching records from all machines, and reading a full ledger.
const SUMMARY_TIMEOUT: Duration = Duration::from_mins(10);

/// The current month by key and by sender, from the ledger as it is.
pub const CURRENT: Endpoint<(), CurrentUsage> =
    Endpoint::get("/admin/v1/usage", Access::Operator).timeout(SUMMARY_TIMEOUT);
/// Fetches new records from all machines, and sums up a month such as `2026-12`.
pub const MONTH: Endpoint<(), Summary, 1> =
    Endpoint::get("/admin/v1/usage/{month}", Access::Operator).timeout(SUMMARY_TIMEOUT);
/// Sums of the whole cluster in steps, from the ledger as it is. They name no key, model or node.
pub const SERIES: Endpoint<(), UsageSeries, 2> =
    Endpoint::get("/admin/v1/usage/series/{since_s}/{step_s}", Access::Member).timeout(SUMMARY_TIMEOUT);
/// Fetches new records from all machines, and finds single requests by time, key or id.
pub const REQUESTS: Endpoint<RequestQuery, FoundRequests> =
    Endpoint::post("/admin/v1/requests/search", Access::Operator).timeout(SUMMARY_TIMEOUT);

pub(crate) const ROUTES: &[Route] = &[CURRENT.route, MONTH.route, SERIES.route, REQUESTS.route];

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct CurrentUsage {
    pub month: Vec<Totals>,
    /// The month's requests without a key, by the machine that sent them.
    #[serde(default)]
    pub senders: Vec<Totals>,
    /// The newest usage records of each class, as their endpoints wrote them. One without a key also has the name of
    /// its `sender`, if that is known.
    pub latest: Vec<Value>,
}
