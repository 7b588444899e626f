//! Shared state for serving machines without a valid certificate.

use std::sync::Arc;

use pomona_link::Authority;
use pomona_raft::Replica;

/// Decides on joins and late renewals, and issues their certificates.
pub(crate) struct Admission {
    pub(crate) replica: Replica,
    pub(crate) authority: Arc<Authority>,
    /// Whether an operator has to approve new nodes, and those whose certificate has expired.
    pub(crate) approve_manually: bool,
}
