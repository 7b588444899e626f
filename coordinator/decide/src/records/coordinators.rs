//! The coordinators that belong to the cluster.

use std::net::SocketAddr;

use pomona_common::{KeyPrint, NodeId};
use serde::{Deserialize, Serialize};

/// A coordinator as the cluster knows it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct CoordinatorRecord {
    /// Name of its machine.
    pub name: String,
    /// Address for the others; `None` until it has announced one.
    pub address: Option<SocketAddr>,
    /// Whether the machine is a laptop.
    pub laptop: bool,
    /// Id and key that its machine joined with, so that it can ask again if the reply was lost; `None` for the one that
    /// founded the cluster.
    pub joined_as: Option<(NodeId, KeyPrint)>,
}
