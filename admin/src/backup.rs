//! Consistent copies of a running coordinator's databases.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{Access, Endpoint, Route};

/// Copies the databases to `coordinator/copy` in the state folder. The caller deletes that folder.
pub const COPY: Endpoint<(), DatabaseCopies> =
    Endpoint::post("/admin/v1/backup", Access::Local).timeout(Duration::from_mins(10));

pub(crate) const ROUTES: &[Route] = &[COPY.route];

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DatabaseCopies {
    /// Whether the coordinator has no quorum or was removed, so that the copies may lack the latest changes.
    pub may_be_old: bool,
}
