//! Membership of the cluster: the certificate authority, joins and renewals, and the nodes that a restore affects.

pub(crate) mod authority;
pub(crate) mod backup_grants;
pub(crate) mod certificate;
pub(crate) mod epoch;
pub(crate) mod former_node;
pub(crate) mod joining;
pub(crate) mod unknown_node;

use std::sync::Arc;

use pomona_link::Authority;
use pomona_raft::Replica;

use crate::coordinators::removal::OwnRemoval;

/// Decides on joins and late renewals, and issues their certificates.
pub(crate) struct Admission {
    pub(crate) replica: Replica,
    pub(crate) authority: Arc<Authority>,
    pub(crate) removal: OwnRemoval,
    /// Whether an operator has to approve new nodes, and those whose certificate has expired.
    pub(crate) approve_manually: bool,
}
