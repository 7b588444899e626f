//! The members of the cluster beside its nodes' records: coordinators, uses of join tokens, dialled machines, and
//! operators.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use pomona_common::{KeyPrint, NodeId, TokenId};
use serde::{Deserialize, Serialize};

use crate::records::placement::Availability;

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

/// The uses of a join token that admits several machines. Kept beside the token's record, whose stored layout cannot
/// grow.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenUses {
    /// How many machines the token admits.
    pub limit: u32,
    /// The machines that joined with it: each may ask for its answer again.
    pub machines: BTreeMap<NodeId, KeyPrint>,
}

impl TokenUses {
    pub fn left(&self) -> u32 {
        let used = u32::try_from(self.machines.len()).unwrap_or(u32::MAX);
        self.limit.saturating_sub(used)
    }
}

/// A machine that coordinators dial, because it cannot reach them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum DialTarget {
    /// The machine that will join with this token. Its node inherits the address.
    Token(TokenId),
    Node(NodeId),
}

/// Operator grants, and the drains that nodes began without one.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Operators {
    /// A node's id is bound to its key for good, so a grant is too.
    pub of_nodes: BTreeMap<NodeId, Grant>,
    /// Operator names that unused join tokens grant.
    pub of_tokens: BTreeMap<TokenId, String>,
    /// Nodes that drained themselves, with the availability that they return to.
    pub own_drains: BTreeMap<NodeId, Availability>,
}

/// Permission to operate the cluster from one machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    /// The operator's name in the audit log. Several machines may share it.
    pub name: String,
    /// Unix time in seconds.
    pub granted_s: u64,
}
