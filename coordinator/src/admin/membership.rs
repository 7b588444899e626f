//! Join tokens, listeners, and the approval and revocation of nodes.

use std::time::Duration;

use pomona_admin::batches::{BatchData, OF_NODE, Removal};
use pomona_admin::membership::{
    self as api, CreatedToken, ListenAddress, ListenRequest, Listener, NodeChange, NodeIdentity, Token,
    TokenRequest,
};
use pomona_admin::{Changed, unknown_name};
use pomona_clocks::{latest_s, wall_s};
use pomona_common::policy::spending::IngressId;
use pomona_common::{BatchOwner, MachineRole, NodeId, TokenId, limits};
use pomona_decide::{Admits, ClusterState, Command, TokenRecord, TokenUses};
use pomona_link::JoinToken;

use super::audit::record_action;
use super::{
    Admin, AdminCaller, AdminError, Routes, bad_request, batches, current, not_found, unavailable, write,
};
use crate::coordinators::address::reachable;

pub(super) fn routes() -> Routes {
    Routes::new()
        .add(&api::LIST_TOKENS, list_tokens)
        .add(&api::CREATE_TOKEN, create_token)
        .add(&api::REVOKE_TOKEN, revoke_token)
        .add(&api::SHOW_NODE, show_node)
        .add(&api::CHANGE_NODE, change_node)
        .add(&api::REVOKE_NODE, revoke_node)
        .add(&api::APPROVE_NODE, approve_node)
        .add(&api::LEAVE, revoke_node)
        .add(&OF_NODE, batches_of_node)
        .add(&api::LISTEN, listen)
}

async fn create_token(
    admin: AdminCaller,
    []: [String; 0],
    request: TokenRequest,
) -> Result<CreatedToken, AdminError> {
    let admits = match request.role.as_deref() {
        None => Admits::Node(MachineRole::default()),
        Some(api::COORDINATOR_ROLE) => Admits::Coordinator,
        Some(role) => Admits::Node(role.parse::<MachineRole>().map_err(bad_request)?),
    };
    let life = request.ttl_s.map_or(limits::TOKEN_LIFE, Duration::from_secs);
    if life.is_zero() || life > limits::TOKEN_LIFE_MAX {
        return Err(bad_request("a token's lifetime must be 1 second to 24 hours"));
    }
    if request.operator.is_some() && request.lease.is_some() {
        return Err(bad_request("an operator's machine cannot have a lease: leave out one of the two"));
    }
    let uses = request.uses.filter(|uses| *uses != 1);
    if request.operator.is_some() && uses.is_some() {
        return Err(bad_request("an operator's token admits only one machine: create one for each"));
    }
    let secret = JoinToken::draw(admin.authority.cluster(), admin.authority.print()).map_err(unavailable)?;
    let (id, now_s) = (secret.id(), wall_s());
    let token = TokenRecord {
        verifier: secret.verifier(),
        admits,
        name: request.name,
        expires_s: now_s + life.as_secs(),
        used_by: None,
    };
    let details = details(id, &token, request.operator.clone(), uses);
    let lease = request.lease.map(|terms| terms.starting_at(latest_s()));
    let command = match (request.operator, uses) {
        (Some(operator), _) => Command::OpenOperatorToken { id, token, operator, now_s },
        (None, Some(uses)) => Command::OpenMultiUseToken { id, token, uses, lease, now_s },
        (None, None) => Command::OpenToken { id, token, lease, now_s },
    };
    write(&admin, command).await?;
    Ok(CreatedToken {
        details,
        token: secret.to_string(),
        coordinator: reachable(admin.listening.quic(), admin.peers.some_peer()),
    })
}

fn details(id: TokenId, token: &TokenRecord, operator: Option<String>, uses_left: Option<u32>) -> Token {
    Token {
        id,
        role: token.admits.to_string(),
        name: token.name.clone(),
        expires_s: token.expires_s,
        operator,
        uses_left,
    }
}

async fn list_tokens(admin: AdminCaller, []: [String; 0], (): ()) -> Result<Vec<Token>, AdminError> {
    let state = current(&admin).await?;
    let now_s = wall_s();
    let open =
        state.tokens.iter().filter(|(_, token)| token.expires_s > now_s && token.used_by.is_none()).map(
            |(id, token)| {
                let uses_left = state.token_uses.get(id).map(TokenUses::left);
                details(*id, token, state.operators.of_tokens.get(id).cloned(), uses_left)
            },
        );
    Ok(open.collect())
}

async fn revoke_token(admin: AdminCaller, [id]: [String; 1], (): ()) -> Result<Changed, AdminError> {
    write(&admin, Command::RevokeToken(token_id(&id)?)).await
}

pub(super) fn token_id(text: &str) -> Result<TokenId, AdminError> {
    text.parse().map_err(|_| bad_request("invalid token id: `pomona token list` shows the ids"))
}

async fn listen(
    admin: AdminCaller,
    []: [String; 0],
    request: ListenRequest,
) -> Result<ListenAddress, AdminError> {
    let bound = admin.listening.change(request).await?;
    let action = match request.listener {
        Listener::Quic => "listen.quic",
        Listener::Http => "listen.http",
    };
    let subject = format!("coordinator {}", admin.backend.replica.number());
    let detail = match (request.listener, request.tls) {
        (Listener::Http, Some(true)) => format!("{bound}, TLS on"),
        (Listener::Http, Some(false)) => format!("{bound}, TLS off"),
        _ => bound.to_string(),
    };
    record_action(&admin, action, subject, detail).await;
    let address = reachable(bound, admin.peers.some_peer());
    Ok(ListenAddress { address })
}

async fn revoke_node(admin: AdminCaller, [node]: [String; 1], (): ()) -> Result<Removal, AdminError> {
    let node = find(&admin, &node).await?;
    admin.gatherer.read_before_removal(node).await;
    batches::give_to_coordinator(&admin, node).await;
    let owner = BatchOwner::Keyless(IngressId::Node(node));
    let now_s = admin.backend.replica.known().leases.departure_s(node, wall_s());
    batches::remove_owner(&admin, owner, Command::RevokeNode { node, now_s }).await
}

async fn batches_of_node(admin: AdminCaller, [node]: [String; 1], (): ()) -> Result<BatchData, AdminError> {
    let node = find(&admin, &node).await?;
    Ok(batches::lost_with(&admin, node))
}

async fn show_node(admin: AdminCaller, [node]: [String; 1], (): ()) -> Result<NodeIdentity, AdminError> {
    let state = current(&admin).await?;
    let id = named(&state, &node).map_err(not_found)?;
    let record = state.nodes.get(&id).cloned().unwrap_or_default();
    Ok(NodeIdentity {
        id,
        words: record.key.map(|key| key.words()),
        name: record.name,
        role: record.role,
        approved: record.approved,
        coordinator: state.coordinator_beside(id),
    })
}

async fn approve_node(admin: AdminCaller, [node]: [String; 1], (): ()) -> Result<Changed, AdminError> {
    let node = find(&admin, &node).await?;
    write(&admin, Command::ApproveNode(node)).await
}

async fn change_node(
    admin: AdminCaller,
    [node]: [String; 1],
    change: NodeChange,
) -> Result<Changed, AdminError> {
    let node = find(&admin, &node).await?;
    let command = match (change.name, change.role) {
        (Some(name), None) => Command::RenameNode { node, name },
        (None, Some(role)) => Command::SetRole { node, role },
        _ => return Err(bad_request("give either a `name` or a `role`")),
    };
    write(&admin, command).await
}

pub(super) async fn find(admin: &Admin, text: &str) -> Result<NodeId, AdminError> {
    let state = current(admin).await?;
    named(&state, text).map_err(not_found)
}

/// Finds a node by its id, its name, or the beginning of its id as shown in tables. Nodes choose their names, so an
/// ambiguous text is an error.
pub(super) fn named(state: &ClusterState, text: &str) -> Result<NodeId, String> {
    if let Some((id, _)) = state.nodes.iter().find(|(id, _)| id.to_string() == text) {
        return Ok(*id);
    }
    let mut found = state.nodes_matching(text);
    match (found.next(), found.next()) {
        (Some(id), None) => Ok(id),
        (Some(_), Some(_)) => Err(format!("`{text}` matches several nodes: give the whole id")),
        (None, _) => {
            let names = state.nodes.values().map(|record| record.name.as_str());
            Err(unknown_name("node", text, names))
        }
    }
}

/// A node's name, also after its removal; else its short id.
pub(super) fn name_of(state: &ClusterState, node: NodeId) -> String {
    let name = state.nodes.get(&node).map(|record| &record.name);
    let former = state.revoked.get(&node).map(|record| &record.name);
    name.or(former).cloned().unwrap_or_else(|| node.short())
}

#[cfg(test)]
mod tests {
    use pomona_decide::NodeRecord;

    use super::*;

    #[test]
    fn nodes_resolve_by_name_or_id_prefix() {
        let mut state = ClusterState::default();
        for (bits, name) in [(0xabcd_1234u128 << 96, "studio"), (0xabcd_5678u128 << 96, "abcd1234")] {
            let record = NodeRecord { name: name.into(), ..NodeRecord::default() };
            state.nodes.insert(NodeId::from_bits(bits), record);
        }
        let id = |bits: u128| Ok(NodeId::from_bits(bits << 96));
        assert_eq!(named(&state, "studio"), id(0xabcd_1234));
        assert_eq!(named(&state, "abcd5"), id(0xabcd_5678));
        assert!(named(&state, "abcd1234").is_err(), "one node's name, the other's id");
        let whole = format!("abcd1234{}", "0".repeat(24));
        assert_eq!(named(&state, &whole), id(0xabcd_1234));
        assert!(named(&state, "abcd").is_err());
        assert!(named(&state, "").is_err());
        assert!(named(&state, "stuido").is_err_and(|why| why.contains("`studio`")));
    }
}
