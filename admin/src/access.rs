//! Authorization: the role of a caller, and the routes and commands that it permits.

use pomona_common::{MachineRole, NodeId};
use pomona_decide::{Admits, Availability, ClusterState, Command};
use serde::{Deserialize, Serialize};

use crate::{Access, AdminError, ErrorCode, Route};

/// The origin of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Caller {
    /// The coordinator's own socket.
    Local,
    /// A node, authenticated by mutual TLS.
    Node(NodeId),
}

/// The permissions of a caller, in ascending order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// A rented node, or one that the state does not list.
    Rented,
    /// A laptop or rack node without a grant.
    Node,
    Operator,
    /// The machine of a coordinator.
    Local,
}

impl Role {
    /// Whether this role may call routes of an access level, for any node.
    pub fn allows(self, access: Access) -> bool {
        self >= match access {
            Access::Local => Self::Local,
            Access::Operator | Access::OwnNode => Self::Operator,
            Access::Member => Self::Node,
            Access::AnyNode => Self::Rented,
        }
    }
}

impl Caller {
    pub fn node(self) -> Option<NodeId> {
        match self {
            Self::Local => None,
            Self::Node(node) => Some(node),
        }
    }

    pub fn role(self, state: &ClusterState) -> Role {
        let Self::Node(node) = self else {
            return Role::Local;
        };
        match state.nodes.get(&node) {
            None => Role::Rented,
            Some(record) if record.role == MachineRole::Rented || !record.approved => Role::Rented,
            Some(_) if state.operators.of_nodes.contains_key(&node) => Role::Operator,
            Some(_) => Role::Node,
        }
    }

    /// The verified name for the audit log: `OPERATOR@NODE` or `node:NODE`. A local caller has none.
    pub fn audit_name(self, state: &ClusterState) -> Option<String> {
        let node = self.node()?;
        let machine = state.node_name(node);
        Some(match state.operators.of_nodes.get(&node) {
            Some(grant) => format!("{}@{machine}", grant.name),
            None => format!("node:{machine}"),
        })
    }

    /// Checks a call of `route` at `path`.
    pub fn authorize(self, state: &ClusterState, route: &Route, path: &str) -> Result<(), AdminError> {
        let role = self.role(state);
        let Self::Node(node) = self else {
            return Ok(());
        };
        let is_own = || node_parameter(route, path).is_some_and(|text| names_only(state, &text, node));
        match route.access {
            access if role.allows(access) => Ok(()),
            Access::OwnNode if is_own() => Ok(()),
            Access::OwnNode => Err(needs_operator(state, node, "acting on another node")),
            Access::Local => Err(needs_coordinator(state, "this command")),
            _ => Err(needs_operator(state, node, "this command")),
        }
    }

    /// Returns the command that this caller may commit. A node's drain of itself becomes one that it can undo.
    pub fn permit(self, state: &ClusterState, command: Command) -> Result<Command, AdminError> {
        let Self::Node(own) = self else {
            return Ok(command);
        };
        match command {
            // It yields the CA key, which no revocation takes back.
            Command::OpenToken { token, .. } if token.admits == Admits::Coordinator => {
                Err(needs_coordinator(state, "adding a coordinator"))
            }
            command if self.role(state) == Role::Operator => Ok(command),
            // A node revokes itself when it leaves.
            Command::SetComfort { node, .. } | Command::RevokeNode { node, .. } if node == own => Ok(command),
            Command::StopModel { node, .. } if node == Some(own) => Ok(command),
            Command::SetAvailability { node, availability } if node == own => {
                let until_s = match availability {
                    Availability::Open => None,
                    Availability::Draining { until_s } => Some(until_s),
                    Availability::Cordoned => return Err(needs_operator(state, own, "a cordon")),
                };
                Ok(Command::SetOwnDrain { node, until_s })
            }
            _ => Err(needs_operator(state, own, "this change")),
        }
    }
}

fn node_parameter(route: &Route, path: &str) -> Option<String> {
    let mut names = route.path.split('/').filter(|segment| segment.starts_with('{'));
    let index = names.position(|name| name == "{node}")?;
    route.parameters(path)?.into_iter().nth(index)
}

/// Whether a name or id means `node` and no other: nodes choose their names, and could choose another's id.
fn names_only(state: &ClusterState, text: &str, node: NodeId) -> bool {
    text == node.to_string() || state.nodes_matching(text).eq([node])
}

/// The coordinators' machines, as in "run it on studio or mini-1".
fn coordinator_machines(state: &ClusterState) -> String {
    let names = state.coordinators.values().map(|record| record.name.as_str());
    let names: Vec<&str> = names.filter(|name| !name.is_empty()).collect();
    if names.is_empty() { "a coordinator's machine".to_owned() } else { names.join(" or ") }
}

fn needs_coordinator(state: &ClusterState, what: &str) -> AdminError {
    let machines = coordinator_machines(state);
    let message = format!(
        "{what} works only on a coordinator's machine, because it exposes the cluster's CA key: run it on {machines}"
    );
    AdminError::new(ErrorCode::Forbidden, message)
}

fn needs_operator(state: &ClusterState, node: NodeId, what: &str) -> AdminError {
    let (name, machines) = (state.node_name(node), coordinator_machines(state));
    let message = match Caller::Node(node).role(state) {
        Role::Rented => format!(
            "{what} is not allowed on a rented Mac: run it on {machines}. {name} may only see its own state, set its power budget, copy, prune and stop its models, drain itself and leave"
        ),
        _ => {
            // The command has to survive a shell.
            let is_plain = name.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c));
            let argument = if is_plain { name.clone() } else { node.to_string() };
            format!(
                "{what} needs an operator, and {name} has no operator grant: run it on {machines}, or grant access there with `pomona operator add NAME --node {argument}`"
            )
        }
    };
    AdminError::new(ErrorCode::Forbidden, message)
}

#[cfg(test)]
mod tests;
