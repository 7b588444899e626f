//! Join tokens, the coordinator's listeners, and the approval, roles and revocation of nodes.

use std::net::SocketAddr;

use pomona_common::{MachineRole, NodeId, TokenId};
use serde::{Deserialize, Serialize};

use crate::batches::Removal;
use crate::leases::LeaseTerms;
use crate::{Access, Changed, Endpoint, Route};

/// Lists the open tokens, without their secrets.
pub const LIST_TOKENS: Endpoint<(), Vec<Token>> = Endpoint::get("/admin/v1/tokens", Access::Operator);
/// Creates a token that admits one machine, or with `uses` several nodes.
pub const CREATE_TOKEN: Endpoint<TokenRequest, CreatedToken> =
    Endpoint::post("/admin/v1/tokens", Access::Operator);
/// Revokes an open token.
pub const REVOKE_TOKEN: Endpoint<(), Changed, 1> =
    Endpoint::delete("/admin/v1/tokens/{id}", Access::Operator);
/// Resolves a node's name or id.
pub const SHOW_NODE: Endpoint<(), NodeIdentity, 1> = Endpoint::get("/admin/v1/nodes/{node}", Access::OwnNode);
/// Renames a node, or changes its role.
pub const CHANGE_NODE: Endpoint<NodeChange, Changed, 1> =
    Endpoint::patch("/admin/v1/nodes/{node}", Access::Operator);
/// Refuses a node's id and key for good.
pub const REVOKE_NODE: Endpoint<(), Removal, 1> =
    Endpoint::delete("/admin/v1/nodes/{node}", Access::Operator);
/// Approves a node that joined under manual approval.
pub const APPROVE_NODE: Endpoint<(), Changed, 1> =
    Endpoint::post("/admin/v1/nodes/{node}/approval", Access::Operator);
/// Revokes the calling node. That ends its session, so the response may not arrive.
pub const LEAVE: Endpoint<(), Removal, 1> =
    Endpoint::post("/admin/v1/nodes/{node}/departure", Access::OwnNode);
/// Moves a listener of this coordinator between loopback and all interfaces.
pub const LISTEN: Endpoint<ListenRequest, ListenAddress> = Endpoint::put("/admin/v1/listen", Access::Local);

pub(crate) const ROUTES: &[Route] = &[
    LIST_TOKENS.route,
    CREATE_TOKEN.route,
    REVOKE_TOKEN.route,
    SHOW_NODE.route,
    CHANGE_NODE.route,
    REVOKE_NODE.route,
    APPROVE_NODE.route,
    LEAVE.route,
    LISTEN.route,
];

/// The role of a token that admits a coordinator.
pub const COORDINATOR_ROLE: &str = "coordinator";

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct TokenRequest {
    pub ttl_s: Option<u64>,
    /// A [`MachineRole`], or [`COORDINATOR_ROLE`].
    pub role: Option<String>,
    /// Empty to keep the machine's own name.
    pub name: String,
    pub lease: Option<LeaseTerms>,
    /// Makes the machine this operator's.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub operator: Option<String>,
    /// How many nodes it admits; one by default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub uses: Option<u32>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    pub id: TokenId,
    pub role: String,
    pub name: String,
    pub expires_s: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub operator: Option<String>,
    /// Absent for a token that admits one machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uses_left: Option<u32>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CreatedToken {
    #[serde(flatten)]
    pub details: Token,
    /// The secret. The cluster keeps only a hash.
    pub token: String,
    /// The address to join at.
    pub coordinator: SocketAddr,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeIdentity {
    pub id: NodeId,
    pub name: String,
    pub role: MachineRole,
    pub approved: bool,
    /// Fingerprint of its key; `None` for a node that runs beside a coordinator and never joined.
    pub words: Option<String>,
    /// The number of the coordinator on its machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub coordinator: Option<u64>,
}

/// Exactly one of the fields is set.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeChange {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub role: Option<MachineRole>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Listener {
    /// For the cluster's machines, with mDNS.
    Quic,
    /// `/v1` for clients.
    Http,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ListenRequest {
    pub listener: Listener,
    /// All interfaces, or else loopback.
    pub network: bool,
    /// Turns TLS at `/v1` on or off; without it, TLS stays as it is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls: Option<bool>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListenAddress {
    /// The address to dial.
    pub address: SocketAddr,
}
