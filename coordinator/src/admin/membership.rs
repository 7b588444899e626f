//! Join tokens, and the approval and revocation of nodes.

use std::time::Duration;

use axum::Router;
use axum::body::Bytes;
use axum::extract::Path as UrlPath;
use axum::routing::{delete, get, post};
use pomona_clocks::wall_s;
use pomona_common::{MachineRole, NodeId, TokenId, limits};
use pomona_decide::{Admits, ClusterState, Command, NodeRecord, TokenRecord};
use pomona_link::JoinToken;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{
    Admin, AdminCaller, AdminError, Answer, Json, bad_request, current, leases, not_found, parsed,
    unavailable, write,
};
use crate::address::reachable;

pub(super) fn routes() -> Router<Admin> {
    Router::new()
        .route("/admin/v1/tokens", get(tokens).post(make_token))
        .route("/admin/v1/tokens/{id}", delete(revoke_token))
        .route(
            "/admin/v1/nodes/{node}",
            get(show_node).delete(revoke_node).patch(change_node),
        )
        .route("/admin/v1/nodes/{node}/approval", post(approve_node))
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct Wanted {
    ttl_s: Option<u64>,
    role: Option<String>,
    name: String,
    lease: Option<leases::Wanted>,
}

async fn make_token(admin: AdminCaller, body: Bytes) -> Answer {
    let wanted: Wanted = parsed(&body)?;
    let admits = match wanted.role.as_deref() {
        None => Admits::Node(MachineRole::default()),
        Some("coordinator") => Admits::Coordinator,
        Some(role) => Admits::Node(role.parse::<MachineRole>().map_err(bad_request)?),
    };
    let life = wanted.ttl_s.map_or(limits::TOKEN_LIFE, Duration::from_secs);
    if life.is_zero() || life > limits::TOKEN_LIFE_MAX {
        return Err(bad_request("a token lives for 1 second to 24 hours"));
    }
    let token = JoinToken::draw(admin.authority.cluster(), admin.authority.print()).map_err(unavailable)?;
    let now_s = wall_s();
    let record = TokenRecord {
        verifier: token.verifier(),
        admits,
        name: wanted.name,
        expires_s: now_s + life.as_secs(),
        used_by: None,
    };
    let command = Command::OpenToken {
        id: token.id(),
        token: record.clone(),
        lease: wanted.lease.map(|lease| lease.from(now_s)),
        now_s,
    };
    write(&admin, command).await?;
    let mut shown = token_json(token.id(), &record);
    // The only time that it is shown: the cluster keeps a hash.
    shown["token"] = token.to_string().into();
    shown["coordinator"] = reachable(admin.quic, admin.peers.some_peer()).to_string().into();
    Ok(Json(shown))
}

fn token_json(id: TokenId, token: &TokenRecord) -> Value {
    json!({ "id": id, "role": token.admits.to_string(), "name": token.name, "expires_s": token.expires_s })
}

async fn tokens(admin: AdminCaller) -> Answer {
    let state = current(&admin).await?;
    let now_s = wall_s();
    let open: Vec<Value> = state
        .tokens
        .iter()
        .filter(|(_, token)| token.expires_s > now_s && token.used_by.is_none())
        .map(|(id, token)| token_json(*id, token))
        .collect();
    Ok(Json(open.into()))
}

async fn revoke_token(admin: AdminCaller, UrlPath(id): UrlPath<String>) -> Answer {
    let id = id.parse::<TokenId>().map_err(bad_request)?;
    write(&admin, Command::RevokeToken(id)).await
}

async fn revoke_node(admin: AdminCaller, UrlPath(node): UrlPath<String>) -> Answer {
    let node = find(&admin, &node).await?;
    let now_s = wall_s();
    write(&admin, Command::RevokeNode { node, now_s }).await
}

async fn show_node(admin: AdminCaller, UrlPath(node): UrlPath<String>) -> Answer {
    let state = current(&admin).await?;
    let id = named(&state, &node).map_err(not_found)?;
    let record = state.nodes.get(&id).cloned().unwrap_or_default();
    let words = record.key.map(|key| key.words());
    let shown = json!({
        "id": id, "name": record.name, "role": record.role, "approved": record.approved, "words": words,
    });
    Ok(Json(shown))
}

async fn approve_node(admin: AdminCaller, UrlPath(node): UrlPath<String>) -> Answer {
    let node = find(&admin, &node).await?;
    write(&admin, Command::ApproveNode(node)).await
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Change {
    name: Option<String>,
    role: Option<MachineRole>,
}

async fn change_node(admin: AdminCaller, UrlPath(node): UrlPath<String>, body: Bytes) -> Answer {
    let change: Change = parsed(&body)?;
    let node = find(&admin, &node).await?;
    let command = match change {
        Change {
            name: Some(name),
            role: None,
        } => Command::RenameNode { node, name },
        Change {
            name: None,
            role: Some(role),
        } => Command::SetRole { node, role },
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
    let means = |id: &NodeId, record: &NodeRecord| {
        record.name == text || (text.len() >= 4 && id.to_string().starts_with(text))
    };
    let mut found = state.nodes.iter().filter(|(id, record)| means(id, record));
    match (found.next(), found.next()) {
        (Some((id, _)), None) => Ok(*id),
        (Some(_), Some(_)) => Err(format!("`{text}` may mean several nodes; give the whole id")),
        (None, _) => Err(format!("no node `{text}`; see `pomona nodes`")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_are_found_by_name_and_by_the_beginning_of_their_id() {
        let mut state = ClusterState::default();
        for (bits, name) in [
            (0xabcd_1234u128 << 96, "studio"),
            (0xabcd_5678u128 << 96, "abcd1234"),
        ] {
            let record = NodeRecord {
                name: name.into(),
                ..NodeRecord::default()
            };
            state.nodes.insert(NodeId::from_bits(bits), record);
        }
        let id = |bits: u128| Ok(NodeId::from_bits(bits << 96));
        assert_eq!(named(&state, "studio"), id(0xabcd_1234));
        assert_eq!(named(&state, "abcd5"), id(0xabcd_5678));
        assert!(
            named(&state, "abcd1234").is_err(),
            "one node's name, the other's id"
        );
        let whole = format!("abcd1234{}", "0".repeat(24));
        assert_eq!(named(&state, &whole), id(0xabcd_1234));
        assert!(named(&state, "abcd").is_err());
        assert!(named(&state, "").is_err());
    }
}
