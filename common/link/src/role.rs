//! The role that a certificate gives its process.

use std::fmt;

use pomona_common::{ClusterId, NodeId};

/// Role of a process in the cluster; its certificate names it, and both ends check it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// A Raft voter with this number.
    Coordinator(u64),
    /// A machine that answers requests.
    Node(NodeId),
}

impl Role {
    /// The number, of a coordinator.
    pub fn coordinator(self) -> Option<u64> {
        match self {
            Role::Coordinator(number) => Some(number),
            Role::Node(_) => None,
        }
    }

    /// The id, of a node.
    pub fn node(self) -> Option<NodeId> {
        match self {
            Role::Coordinator(_) => None,
            Role::Node(id) => Some(id),
        }
    }

    /// The SPIFFE id of the role.
    pub(crate) fn uri(self, cluster: ClusterId) -> String {
        format!("spiffe://{cluster}/{self}")
    }

    /// The name a client asks for: it binds a server to its cluster and its kind.
    pub(crate) fn server_name(self, cluster: ClusterId) -> String {
        let kind = match self {
            Role::Coordinator(_) => "coordinator",
            Role::Node(_) => "node",
        };
        format!("{kind}.{cluster}.pomona.internal")
    }

    pub(crate) fn from_uri(uri: &str, cluster: ClusterId) -> Option<Self> {
        let path = uri.strip_prefix(&format!("spiffe://{cluster}/"))?;
        match path.split_once('/')? {
            ("coordinator", number) => number.parse().ok().map(Role::Coordinator),
            ("node", id) => id.parse().ok().map(Role::Node),
            _ => None,
        }
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Role::Coordinator(number) => write!(f, "coordinator/{number}"),
            Role::Node(id) => write!(f, "node/{id}"),
        }
    }
}
