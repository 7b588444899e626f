//! Commands that open and revoke join tokens.

use std::collections::BTreeMap;

use pomona_common::{MachineRole, TokenId, limits};

use super::{dials, lease, operators, token_uses};
use crate::records::lease::Lease;
use crate::records::membership::TokenUses;
use crate::records::names::bad_name;
use crate::records::reply::Reply;
use crate::state::{Admits, ClusterState, TokenRecord};

pub(super) fn make_token(state: &mut ClusterState, id: TokenId, token: &TokenRecord, now_s: u64) -> Reply {
    if state.cluster.is_none() {
        return Reply::Refused("the cluster is not initialized yet: try again in a moment".into());
    }
    state.tokens.retain(|_, token| token.expires_s > now_s);
    operators::forget_closed_tokens(state);
    token_uses::forget_closed(state);
    dials::forget_gone(state);
    match state.tokens.get(&id) {
        Some(own) if own == token => return Reply::Unchanged,
        Some(_) => return Reply::Refused("this token already exists".into()),
        None => {}
    }
    if let Some(why) = bad_name(&token.name).filter(|_| !token.name.is_empty()) {
        return Reply::Refused(why);
    }
    if state.tokens.len() >= limits::TOKENS {
        return Reply::Refused(format!(
            "the limit of {} open or recently used tokens is reached; wait until one expires, or revoke one \
             with `pomona token revoke`",
            limits::TOKENS
        ));
    }
    state.tokens.insert(id, token.clone());
    Reply::Done
}

/// Opens a token with the lease of the machine that joins with it: both or neither.
pub(super) fn open_token(
    state: &mut ClusterState,
    id: TokenId,
    token: &TokenRecord,
    lease: Option<Lease>,
    now_s: u64,
) -> Reply {
    match make_token(state, id, token, now_s) {
        Reply::Done => {}
        other => return other,
    }
    let leased = lease::of_token(state, id, token.admits, lease, now_s);
    if let Reply::Refused(_) = leased {
        state.tokens.remove(&id);
    }
    leased
}

pub(super) fn revoke_token(state: &mut ClusterState, id: TokenId) -> Reply {
    match state.tokens.get(&id) {
        Some(token) if token.used_by.is_none() => {
            state.tokens.remove(&id);
            state.leases.of_tokens.remove(&id);
            state.token_uses.remove(&id);
            dials::forget_gone(state);
            operators::forget_closed_tokens(state);
            Reply::Done
        }
        _ => Reply::Refused(format!("no open token {id}")),
    }
}

pub(super) fn open_multi_use(
    state: &mut ClusterState,
    id: TokenId,
    token: &TokenRecord,
    limit: u32,
    lease: Option<Lease>,
    now_s: u64,
) -> Reply {
    if !(1..=limits::TOKEN_USES).contains(&limit) {
        return Reply::Refused(format!("a token admits 1 to {} machines", limits::TOKEN_USES));
    }
    if token.admits == Admits::Coordinator {
        return Reply::Refused("a coordinator's token admits only one machine: create one for each".into());
    }
    if !token.name.is_empty() {
        return Reply::Refused("a token with a name admits only one machine: leave out the name".into());
    }
    let reply = open_token(state, id, token, lease, now_s);
    if reply == Reply::Done {
        let machines = BTreeMap::new();
        state.token_uses.insert(id, TokenUses { limit, machines });
    }
    reply
}

pub(super) fn open_for_operator(
    state: &mut ClusterState,
    id: TokenId,
    token: &TokenRecord,
    name: &str,
    now_s: u64,
) -> Reply {
    if let Some(refusal) = operators::invalid_name(name) {
        return refusal;
    }
    match token.admits {
        Admits::Node(MachineRole::Rented) => return Reply::Refused(operators::NOT_FOR_RENTED.into()),
        Admits::Coordinator => {
            return Reply::Refused("a coordinator needs no operator grant: leave out `--operator`".into());
        }
        Admits::Node(_) => {}
    }
    let reply = make_token(state, id, token, now_s);
    if reply == Reply::Done {
        state.operators.of_tokens.insert(id, name.to_owned());
    }
    reply
}
