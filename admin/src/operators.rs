//! Operator grants, and the caller's own identity.

use pomona_common::{NodeId, TokenId};
use pomona_decide::ClusterState;
use serde::{Deserialize, Serialize};

use crate::access::{Caller, Role};
use crate::{Access, Changed, Endpoint, Route};

pub const LIST: Endpoint<(), OperatorList> = Endpoint::get("/admin/v1/operators", Access::Operator);
pub const GRANT: Endpoint<(), Changed, 2> =
    Endpoint::put("/admin/v1/operators/{name}/nodes/{node}", Access::Operator);
/// Ends an operator's grant on one machine.
pub const REVOKE_ON_NODE: Endpoint<(), Changed, 2> =
    Endpoint::delete("/admin/v1/operators/{name}/nodes/{node}", Access::Operator);
/// Ends all grants and unused tokens of an operator.
pub const REVOKE: Endpoint<(), Changed, 1> = Endpoint::delete("/admin/v1/operators/{name}", Access::Operator);
pub const WHOAMI: Endpoint<(), Identity> = Endpoint::get("/admin/v1/whoami", Access::AnyNode);

pub(crate) const ROUTES: &[Route] =
    &[LIST.route, GRANT.route, REVOKE_ON_NODE.route, REVOKE.route, WHOAMI.route];

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct OperatorList {
    pub grants: Vec<OperatorGrant>,
    pub tokens: Vec<OperatorToken>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OperatorGrant {
    pub name: String,
    pub node: NodeId,
    pub node_name: String,
    /// Unix time in seconds.
    pub granted_s: u64,
}

/// An unused join token that carries a grant.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OperatorToken {
    pub name: String,
    pub id: TokenId,
    /// Unix time in seconds.
    pub expires_s: u64,
}

impl OperatorList {
    /// Grants and open tokens, sorted by operator.
    pub fn of(state: &ClusterState, now_s: u64) -> Self {
        let grants = state.operators.of_nodes.iter().filter_map(|(node, grant)| {
            Some(OperatorGrant {
                name: grant.name.clone(),
                node: *node,
                node_name: state.nodes.get(node)?.name.clone(),
                granted_s: grant.granted_s,
            })
        });
        let tokens = state.operators.of_tokens.iter().filter_map(|(id, name)| {
            let expires_s = state.tokens.get(id)?.expires_s;
            (expires_s > now_s).then(|| OperatorToken { name: name.clone(), id: *id, expires_s })
        });
        let mut list = Self { grants: grants.collect(), tokens: tokens.collect() };
        list.grants.sort_by(|a, b| (&a.name, &a.node_name).cmp(&(&b.name, &b.node_name)));
        list.tokens.sort_by(|a, b| a.name.cmp(&b.name));
        list
    }
}

/// The caller and its permissions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    pub role: Role,
    /// The author that the audit log records.
    pub name: String,
    /// `None` on a coordinator's machine.
    pub node: Option<NodeId>,
    pub node_name: Option<String>,
    pub is_operator: bool,
    /// Routes as `METHOD PATH`.
    pub allowed: Vec<String>,
    /// Routes that the caller may use only for its own node.
    pub own_node_only: Vec<String>,
}

impl Identity {
    pub fn of(state: &ClusterState, caller: Caller, name: String) -> Self {
        let role = caller.role(state);
        let (allowed, denied): (Vec<&Route>, Vec<&Route>) =
            crate::routes().partition(|route| role.allows(route.access));
        let own = denied.into_iter().filter(|route| route.access == Access::OwnNode);
        let label = |route: &Route| format!("{} {}", route.method.as_str(), route.path);
        let record = caller.node().and_then(|node| state.nodes.get(&node));
        Self {
            role,
            name,
            node: caller.node(),
            node_name: record.map(|record| record.name.clone()),
            is_operator: role >= Role::Operator,
            allowed: allowed.into_iter().map(label).collect(),
            own_node_only: own.map(label).collect(),
        }
    }
}
