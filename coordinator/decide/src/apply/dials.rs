//! The addresses at which coordinators dial machines.

use pomona_common::{HostPort, NodeId, TokenId};

use crate::records::membership::DialTarget;
use crate::records::reply::Reply;
use crate::state::{Admits, ClusterState};

pub(super) fn set(state: &mut ClusterState, target: DialTarget, address: Option<&HostPort>) -> Reply {
    if let Some(why) = refusal(state, target) {
        return Reply::Refused(why);
    }
    let before = match address {
        Some(address) => state.dials.insert(target, address.clone()),
        None => state.dials.remove(&target),
    };
    if before.as_ref() == address { Reply::Unchanged } else { Reply::Done }
}

fn refusal(state: &ClusterState, target: DialTarget) -> Option<String> {
    match target {
        DialTarget::Node(id) => (!state.nodes.contains_key(&id)).then(|| format!("no node {id}")),
        DialTarget::Token(id) => match state.tokens.get(&id).filter(|token| token.used_by.is_none()) {
            None => Some(format!("no open token {id}")),
            Some(token) if token.admits == Admits::Coordinator => {
                Some("only nodes are dialled: coordinators need a route to each other".into())
            }
            Some(_) if state.token_uses.contains_key(&id) => {
                Some("a token for several machines has no one address to dial".into())
            }
            Some(_) => None,
        },
    }
}

/// Passes a token's address on to the node that joined with it.
pub(super) fn inherit(state: &mut ClusterState, token: TokenId, node: NodeId) {
    if let Some(address) = state.dials.remove(&DialTarget::Token(token)) {
        state.dials.insert(DialTarget::Node(node), address);
    }
}

/// Forgets the addresses of closed tokens and revoked nodes.
pub(super) fn forget_gone(state: &mut ClusterState) {
    let (tokens, nodes) = (&state.tokens, &state.nodes);
    state.dials.retain(|target, _| match target {
        DialTarget::Token(id) => tokens.contains_key(id),
        DialTarget::Node(id) => nodes.contains_key(id),
    });
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use pomona_common::{ClusterId, KeyPrint, MachineRole, TokenVerifier};

    use super::*;
    use crate::{Command, TokenRecord, apply};

    const TOKEN: TokenId = TokenId::from_bits(1);
    const NODE: NodeId = NodeId::from_bits(7);
    const EXPIRY_S: u64 = 600;

    fn address() -> HostPort {
        HostPort::parse("mac.example.com", 7713).expect("it is well formed")
    }

    fn dial_token(admits: Admits) -> (ClusterState, Reply) {
        let mut state = ClusterState::default();
        apply(&mut state, &Command::Found(ClusterId::from_bits(1)));
        let token = TokenRecord {
            verifier: TokenVerifier([0; 32]),
            admits,
            name: String::new(),
            expires_s: EXPIRY_S,
            used_by: None,
        };
        state.tokens.insert(TOKEN, token);
        let reply = set(&mut state, DialTarget::Token(TOKEN), Some(&address()));
        (state, reply)
    }

    #[test]
    fn token_is_dialled_until_it_expires_or_is_revoked() {
        let (mut state, _) = dial_token(Admits::Node(MachineRole::Rented));
        assert_eq!(state.due_dials(EXPIRY_S - 1, |_| true), [address()]);
        assert_eq!(state.due_dials(EXPIRY_S, |_| true), []);
        apply(&mut state, &Command::RevokeToken(TOKEN));
        assert!(state.dials.is_empty());
    }

    #[test]
    fn node_inherits_the_address_and_is_dialled_only_without_a_session() {
        let (mut state, _) = dial_token(Admits::Node(MachineRole::Rented));
        let join = Command::ConsumeToken {
            token: TOKEN,
            node: NODE,
            name: "hosted".into(),
            key: KeyPrint([1; 32]),
            approved: true,
            now_s: 1,
        };
        assert_eq!(apply(&mut state, &join), Reply::Done);
        assert_eq!(state.due_dials(1, |_| true), []);
        assert_eq!(state.due_dials(EXPIRY_S * 2, |_| false), [address()]);

        apply(&mut state, &Command::RevokeNode { node: NODE, now_s: 2 });
        assert!(state.dials.is_empty());
    }

    #[test]
    fn coordinators_and_unknown_nodes_are_refused() {
        let (mut state, reply) = dial_token(Admits::Coordinator);
        assert_matches!(reply, Reply::Refused(_));
        let reply = set(&mut state, DialTarget::Node(NODE), Some(&address()));
        assert_matches!(reply, Reply::Refused(_));
        assert!(state.dials.is_empty());
    }
}
