//! Random histories of tokens, joins and revocations against a naive model.

use std::assert_matches;
use std::collections::{BTreeMap, BTreeSet};

use pomona_common::{ClusterId, KeyPrint, MachineRole, NodeId, TokenId, TokenVerifier, limits};
use pomona_decide::{Admits, ClusterState, Command, NodeRecord, Reply, TokenRecord, TokenUses, apply};
use proptest::prelude::*;

#[derive(Debug, Clone)]
enum Event {
    Make { token: u8, life: u8, uses: u8 },
    RevokeToken(u8),
    Join { token: u8, node: u8, key: u8, approved: bool },
    Approve(u8),
    RevokeNode(u8),
    Rename { node: u8, name: u8 },
    Wait(u8),
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        4 => (0..8u8, 1..40u8, 1..4u8).prop_map(|(token, life, uses)| Event::Make { token, life, uses }),
        1 => (0..8u8).prop_map(Event::RevokeToken),
        6 => (0..8u8, 0..6u8, 0..6u8, any::<bool>()).prop_map(|(token, node, key, approved)| Event::Join { token, node, key, approved }),
        1 => (0..6u8).prop_map(Event::Approve),
        1 => (0..6u8).prop_map(Event::RevokeNode),
        1 => (0..6u8, 0..3u8).prop_map(|(node, name)| Event::Rename { node, name }),
        2 => (1..30u8).prop_map(Event::Wait),
    ]
}

/// What should be so, written down as plainly as possible.
#[derive(Default)]
struct Model {
    now: u64,
    tokens: BTreeMap<u8, ModelToken>,
    members: BTreeMap<u8, u8>,
    approved: BTreeSet<u8>,
    gone_nodes: BTreeSet<u8>,
    gone_keys: BTreeSet<u8>,
}

struct ModelToken {
    expires_s: u64,
    uses_left: u8,
    /// Nodes with their keys.
    used_by: Vec<(u8, u8)>,
}

impl Model {
    /// The command of an event, and whether it should change anything.
    fn step(&mut self, event: &Event) -> Option<(Command, bool)> {
        Some(match *event {
            Event::Wait(seconds) => {
                self.now += u64::from(seconds);
                return None;
            }
            Event::Make { token, life, uses } => self.make_token(token, life, uses),
            Event::RevokeToken(token) => {
                let open = self.tokens.get(&token).is_some_and(|token| token.uses_left > 0);
                if open {
                    self.tokens.remove(&token);
                }
                (Command::RevokeToken(token_id(token)), open)
            }
            Event::Approve(node) => {
                let waits = self.members.contains_key(&node) && self.approved.insert(node);
                (Command::ApproveNode(node_id(node)), waits)
            }
            Event::Join { token, node, key, approved } => self.join(token, node, key, approved),
            Event::RevokeNode(node) => self.revoke_node(node),
            // Names are checked below, not here: whether it changes anything depends on them.
            Event::Rename { node, name } => {
                let command = Command::RenameNode { node: node_id(node), name: format!("name-{name}") };
                return self.members.contains_key(&node).then_some((command, true));
            }
        })
    }

    fn make_token(&mut self, token: u8, life: u8, uses: u8) -> (Command, bool) {
        let expires_s = self.now + u64::from(life);
        self.tokens.retain(|_, token| token.expires_s > self.now);
        let fresh = !self.tokens.contains_key(&token);
        self.tokens.entry(token).or_insert(ModelToken { expires_s, uses_left: uses, used_by: Vec::new() });
        let record = TokenRecord {
            verifier: TokenVerifier([token; 32]),
            admits: Admits::Node(MachineRole::Rack),
            name: String::new(),
            expires_s,
            used_by: None,
        };
        let (id, now_s) = (token_id(token), self.now);
        let command = match uses {
            1 => Command::MakeToken { id, token: record, now_s },
            _ => Command::OpenMultiUseToken { id, token: record, uses: uses.into(), lease: None, now_s },
        };
        (command, fresh)
    }

    fn join(&mut self, token: u8, node: u8, key: u8, approved: bool) -> (Command, bool) {
        let found = self.tokens.get(&token);
        let open = found.is_some_and(|token| {
            token.expires_s > self.now && token.uses_left > 0 && !token.used_by.contains(&(node, key))
        });
        let shut_out = self.gone_nodes.contains(&node) || self.gone_keys.contains(&key);
        let same_or_new = self.members.get(&node).is_none_or(|own| *own == key);
        let admitted = open && !shut_out && same_or_new;
        if admitted {
            // A returning node keeps its state of approval.
            if approved && !self.members.contains_key(&node) {
                self.approved.insert(node);
            }
            self.tokens.entry(token).and_modify(|token| {
                token.uses_left -= 1;
                token.used_by.push((node, key));
            });
            self.members.insert(node, key);
        }
        let command = Command::ConsumeToken {
            token: token_id(token),
            node: node_id(node),
            name: "studio".into(),
            key: KeyPrint([key; 32]),
            approved,
            now_s: self.now,
        };
        (command, admitted)
    }

    fn revoke_node(&mut self, node: u8) -> (Command, bool) {
        let key = self.members.remove(&node);
        if let Some(key) = key {
            self.gone_nodes.insert(node);
            self.gone_keys.insert(key);
            self.tokens.retain(|_, token| token.used_by.iter().all(|(by, _)| *by != node));
        }
        (Command::RevokeNode { node: node_id(node), now_s: self.now }, key.is_some())
    }
}

fn node_id(node: u8) -> NodeId {
    NodeId::from_bits(node.into())
}

fn token_id(token: u8) -> TokenId {
    TokenId::from_bits(token.into())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 500, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn tokens_admit_at_most_their_uses_and_revoked_machines_cannot_rejoin(events in prop::collection::vec(event(), 1..80)) {
        let (mut state, mut model) = (ClusterState::default(), Model::default());
        apply(&mut state, &Command::Found(ClusterId::from_bits(1)));
        for event in &events {
            let Some((command, changes)) = model.step(event) else {
                continue;
            };
            let before = state.clone();
            let reply = apply(&mut state, &command);
            if !matches!(event, Event::Rename { .. }) {
                prop_assert_eq!(reply == Reply::Done, changes, "{:?}: {:?}", event, reply);
            }
            if let Reply::Refused(_) = reply {
                let pruned = ClusterState { tokens: state.tokens.clone(), token_uses: state.token_uses.clone(), ..before };
                prop_assert_eq!(&state, &pruned, "a refused command changed something");
            }
            for (token, expected) in &model.tokens {
                let id = token_id(*token);
                let single = u32::from(state.tokens[&id].used_by.is_none());
                let left = state.token_uses.get(&id).map_or(single, TokenUses::left);
                prop_assert_eq!(left, u32::from(expected.uses_left));
            }
            prop_assert_eq!(state.tokens.len(), model.tokens.len());
            prop_assert!(state.token_uses.keys().all(|id| state.tokens.contains_key(id)));
            let names: BTreeSet<&String> = state.nodes.values().map(|record| &record.name).collect();
            prop_assert_eq!(names.len(), state.nodes.len(), "two nodes share a name");
            let members: BTreeMap<NodeId, Option<KeyPrint>> =
                model.members.iter().map(|(node, key)| (NodeId::from_bits((*node).into()), Some(KeyPrint([*key; 32])))).collect();
            let nodes: BTreeMap<NodeId, Option<KeyPrint>> = state.nodes.iter().map(|(id, record)| (*id, record.key)).collect();
            prop_assert_eq!(nodes, members);
            for (node, key) in (0..6u8).flat_map(|node| (0..6u8).map(move |key| (node, key))) {
                let refused = state.refuses(NodeId::from_bits(node.into()), KeyPrint([key; 32])).is_some();
                let expected = model.gone_nodes.contains(&node)
                    || model.gone_keys.contains(&key)
                    || model
                        .members
                        .get(&node)
                        .is_some_and(|own| *own != key || !model.approved.contains(&node));
                prop_assert_eq!(refused, expected, "node {} with key {}", node, key);
            }
        }
    }
}

fn multi_use(admits: Admits, name: &str, uses: u32) -> Command {
    let token = TokenRecord {
        verifier: TokenVerifier([1; 32]),
        admits,
        name: name.into(),
        expires_s: 600,
        used_by: None,
    };
    Command::OpenMultiUseToken { id: token_id(1), token, uses, lease: None, now_s: 0 }
}

#[test]
fn only_unnamed_tokens_of_nodes_have_several_uses() {
    let mut state = ClusterState::default();
    apply(&mut state, &Command::Found(ClusterId::from_bits(1)));
    let rack = Admits::Node(MachineRole::Rack);
    for command in [
        multi_use(Admits::Coordinator, "", 2),
        multi_use(rack, "mini", 2),
        multi_use(rack, "", 0),
        multi_use(rack, "", limits::TOKEN_USES + 1),
    ] {
        assert_matches!(apply(&mut state, &command), Reply::Refused(_), "{command:?}");
        assert!(state.tokens.is_empty() && state.token_uses.is_empty());
    }
}

#[test]
fn a_multi_use_token_answers_repeats() {
    let mut state = ClusterState::default();
    apply(&mut state, &Command::Found(ClusterId::from_bits(1)));
    let open = multi_use(Admits::Node(MachineRole::Rack), "", 2);
    assert_eq!(apply(&mut state, &open), Reply::Done);
    let mut join = |node| apply(&mut state, &Model::default().join(1, node, node, true).0);
    assert_eq!([join(1), join(1), join(2)], [Reply::Done, Reply::Unchanged, Reply::Done]);
    assert_matches!(join(3), Reply::Refused(why) if why.contains("all 2 uses"));
    assert_eq!([join(1), join(2)], [Reply::Unchanged, Reply::Unchanged]);
}

#[test]
fn laptop_can_become_rack_but_rented_role_is_fixed() -> Result<(), String> {
    let mut state = ClusterState::default();
    apply(&mut state, &Command::Found(ClusterId::from_bits(1)));
    for (node, from, to, changes) in [
        (1, MachineRole::Laptop, MachineRole::Rack, true),
        (2, MachineRole::Rack, MachineRole::Rented, false),
        (3, MachineRole::Rented, MachineRole::Laptop, false),
    ] {
        let id = NodeId::from_bits(node);
        let record = NodeRecord { role: from, ..NodeRecord::default() };
        state.nodes.insert(id, record);
        let reply = apply(&mut state, &Command::SetRole { node: id, role: to });
        assert_eq!(reply == Reply::Done, changes, "{reply:?}");
        let expected = if changes { to } else { from };
        assert_eq!(state.nodes.get(&id).ok_or("gone")?.role, expected);
    }
    Ok(())
}
