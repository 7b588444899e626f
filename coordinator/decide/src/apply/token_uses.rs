//! Counts the uses of join tokens. A token without an entry in `token_uses` has one.

use pomona_common::{KeyPrint, NodeId, TokenId};

use crate::state::ClusterState;

pub(super) fn has_admitted(state: &ClusterState, id: TokenId, node: NodeId, key: KeyPrint) -> bool {
    let uses = state.token_uses.get(&id);
    uses.is_some_and(|uses| uses.machines.get(&node) == Some(&key))
}

pub(super) fn why_used_up(state: &ClusterState, id: TokenId) -> String {
    match state.token_uses.get(&id) {
        Some(uses) => format!(
            "all {} uses of this token are taken; create another with `pomona token create`",
            uses.limit
        ),
        None => "this token was used by another machine".into(),
    }
}

/// Takes one use; the last one closes the token.
pub(super) fn take(state: &mut ClusterState, id: TokenId, node: NodeId, key: KeyPrint) {
    let left = state.token_uses.get_mut(&id).map_or(0, |uses| {
        uses.machines.insert(node, key);
        uses.left()
    });
    if left == 0
        && let Some(record) = state.tokens.get_mut(&id)
    {
        record.used_by = Some((node, key));
    }
}

/// A revoked machine knows the secrets of its tokens, and could return with a new id and key.
pub(super) fn close_those_of(state: &mut ClusterState, node: NodeId) {
    for (id, uses) in &state.token_uses {
        if uses.machines.contains_key(&node) {
            state.tokens.remove(id);
            state.leases.of_tokens.remove(id);
        }
    }
    forget_closed(state);
}

pub(super) fn forget_closed(state: &mut ClusterState) {
    let tokens = &state.tokens;
    state.token_uses.retain(|id, _| tokens.contains_key(id));
}
