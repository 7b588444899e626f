//! API keys that a session has sent to its node. The whole book is larger than a frame, so it is sent in parts: the
//! list of keys, then one key at a time, then their usage in batches of accounts.

use std::sync::Arc;

use pomona_common::policy::spending::{Account, Charged, IngressId, Windows};
use pomona_common::protocol::control::CoordinatorMessage;
use pomona_common::{KeyId, MachineRole, NodeId, limits};
use pomona_decide::{ClusterState, KeyBook};

#[derive(Default)]
pub(super) struct SentKeys {
    state: Option<Arc<ClusterState>>,
    /// The position of the first update that the node has not been seen to accept.
    unconfirmed_from: Option<u64>,
}

impl SentKeys {
    /// A node ignores updates from below its own position. After a rollback it may have ignored a revocation, which
    /// the next update would not repeat.
    pub(super) fn repeat_ignored(&mut self, own: u64, of_node: u64) {
        if own >= of_node && self.unconfirmed_from.take().is_some_and(|first| first < of_node) {
            self.state = None;
        }
    }

    /// Messages with what has changed since the last call.
    pub(super) fn updates(
        &mut self,
        state: &Arc<ClusterState>,
        node: NodeId,
        applied: u64,
    ) -> Vec<CoordinatorMessage> {
        let Some(role) = state.nodes.get(&node).map(|record| record.role) else {
            return Vec::new();
        };
        let before = self.state.replace(state.clone());
        let before = before.as_deref();
        // Most calls have other reasons than a new state.
        if before.is_some_and(|before| std::ptr::eq(before, &**state)) {
            return Vec::new();
        }
        let mut updates = Vec::new();
        let had = before.map(|before| keys_and_role(before, node));
        let has = keys_and_role(state, node);
        if had.as_ref() != Some(&has) {
            let ids = has.0;
            updates.push(CoordinatorMessage::Keys { applied, ids, role });
        }
        if let Some(book) = state.keys_for(node) {
            let known = before.and_then(|before| before.keys_for(node));
            for (id, record) in &book.keys {
                if known.and_then(|known| known.keys.get(id)) != Some(record) {
                    let (id, record) = (*id, Box::new(record.clone()));
                    updates.push(CoordinatorMessage::Key { applied, id, record });
                }
            }
            updates.extend(spent(known, book, node, applied));
        }
        if !updates.is_empty() {
            self.unconfirmed_from.get_or_insert(applied);
        }
        updates
    }
}

fn keys_and_role(state: &ClusterState, node: NodeId) -> (Vec<KeyId>, Option<MachineRole>) {
    let keys = state.keys_for(node).into_iter();
    let ids = keys.flat_map(|book| book.keys.keys().copied()).collect();
    (ids, state.nodes.get(&node).map(|record| record.role))
}

/// Changed usage, in batches. Only the last one says which of the node's own usage is included: until then the node
/// adds all of that itself, as counting twice for a moment is better than not at all.
fn spent(known: Option<&KeyBook>, book: &KeyBook, node: NodeId, applied: u64) -> Vec<CoordinatorMessage> {
    let ingress = IngressId::Node(node);
    let charged_in = |book: &KeyBook| book.charged.get(&ingress).map(|counted| counted.latest);
    let is_new = |account: &Account, windows: &Windows| {
        known.and_then(|known| known.spent.get(account)) != Some(windows)
    };
    let new: Vec<(Account, Windows)> = book
        .spent
        .iter()
        .filter(|(account, windows)| is_new(account, windows))
        .map(|(account, windows)| (account.clone(), *windows))
        .collect();
    let (had, has): (Option<Charged>, Option<Charged>) = (known.and_then(charged_in), charged_in(book));
    if new.is_empty() && had == has {
        return Vec::new();
    }
    let mut parts: Vec<Vec<_>> = new.chunks(limits::BATCH_ENTRIES).map(<[_]>::to_vec).collect();
    let last = parts.pop().unwrap_or_default();
    let sent = |(spent, charged)| CoordinatorMessage::Spent { applied, spent, charged };
    let parts = parts.into_iter().map(|part| (part, had));
    parts.chain([(last, has)]).map(sent).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use pomona_common::ClusterId;
    use pomona_common::policy::key::{KeyHash, KeyRecord};
    use pomona_common::policy::spending::{Amount, Batch, Spent};
    use pomona_decide::{Command, NodeRecord, apply};
    use pomona_keys::{KeyCache, KeyRing};
    use proptest::prelude::*;

    use super::*;

    const NODE: NodeId = NodeId::from_bits(7);
    /// Within one minute, so that no window moves on.
    const NOW_S: u64 = 600;

    /// Command for generated numbers.
    fn command((kind, key, number): (u8, u8, u64)) -> Command {
        let id = KeyId::from_bits(u128::from(key));
        let secret = KeyHash([number as u8; 32]);
        match kind {
            0 => Command::MakeKey { id, record: Box::new(KeyRecord::new(&format!("key {key}"), secret, 0)) },
            1 => Command::RotateKey { id, secret, grace_until_s: NOW_S, now_s: NOW_S },
            2 => Command::RevokeKey(id),
            _ => charge(id, number),
        }
    }

    fn charge(key: KeyId, number: u64) -> Command {
        let ingress =
            if number.is_multiple_of(2) { IngressId::Node(NODE) } else { IngressId::Coordinator(1) };
        let spent = Spent {
            account: Account { key, model: None },
            at_s: NOW_S,
            amount: Amount { requests: 1, tokens: number },
        };
        let batch = Batch { instance: 1, number, spent: vec![spent] };
        Command::ChargeKeys { charges: vec![(ingress, batch)], now_s: NOW_S }
    }

    fn hear(learned: &mut KeyCache, message: CoordinatorMessage) {
        match message {
            CoordinatorMessage::Keys { applied, ids, role } => {
                learned.learn_keys(applied, &ids, role);
            }
            CoordinatorMessage::Key { applied, id, record } => {
                learned.learn_key(applied, id, *record);
            }
            CoordinatorMessage::Spent { applied, spent, charged } => {
                learned.learn_spent(applied, spent, charged, NOW_S)
            }
            _ => {}
        }
    }

    #[test]
    fn a_revocation_that_a_node_ignored_is_sent_again_once_the_state_has_caught_up() {
        let mut state =
            ClusterState { nodes: [(NODE, NodeRecord::default())].into(), ..ClusterState::default() };
        apply(&mut state, &Command::Found(ClusterId::from_bits(1)));
        apply(&mut state, &command((0, 1, 1)));
        let mut learned = KeyCache::default();
        let mut send = |sent: &mut SentKeys, state: &ClusterState, position: u64| {
            sent.repeat_ignored(position, learned.position());
            let updates = sent.updates(&Arc::new(state.clone()), NODE, position);
            let has_sent = !updates.is_empty();
            updates.into_iter().for_each(|update| hear(&mut learned, update));
            (has_sent, learned.has_keys())
        };
        assert_eq!(send(&mut SentKeys::default(), &state, 50), (true, true));

        let mut rolled_back = SentKeys::default();
        apply(&mut state, &command((2, 1, 1)));
        assert_eq!(send(&mut rolled_back, &state, 40), (true, true));
        assert_eq!(send(&mut rolled_back, &state, 49), (false, true));
        assert_eq!(send(&mut rolled_back, &state, 50), (true, false));
        assert_eq!(send(&mut rolled_back, &state, 51), (false, false));
    }

    proptest! {
        /// Two coordinators update one node, each from the state that it has reached, and sometimes restart. When both
        /// are up to date, so is the node.
        #[test]
        fn keys_from_two_coordinators_converge(
            happens in proptest::collection::vec((0u8..5, 0u8..4, 0u64..9), 1..40),
            looks in proptest::collection::vec((0usize..2, 0usize..4, proptest::bool::weighted(0.1)), 0..60),
            becomes_rented in proptest::option::weighted(0.1, 0usize..40),
        ) {
            let mut state = ClusterState {
                cluster: Some(ClusterId::from_bits(1)),
                nodes: [(NODE, NodeRecord::default())].into(),
                ..ClusterState::default()
            };
            let mut states = vec![Arc::new(state.clone())];
            let mut revoked = BTreeSet::new();
            for (at, (kind, key, number)) in happens.into_iter().enumerate() {
                // Key ids are random: a revoked one does not return.
                if kind != 0 || !revoked.contains(&key) {
                    apply(&mut state, &command((kind, key, number)));
                }
                if kind == 2 {
                    revoked.insert(key);
                }
                if becomes_rented == Some(at) && let Some(node) = state.nodes.get_mut(&NODE) {
                    node.role = MachineRole::Rented;
                }
                states.push(Arc::new(state.clone()));
            }
            let last = states.len() - 1;
            let mut learned = KeyCache::default();
            let mut senders = [(0, SentKeys::default()), (0, SentKeys::default())];
            let ends = [(0, last, false), (1, last, false)];
            for (sender, steps, is_new) in looks.into_iter().chain(ends) {
                let (at, sent) = &mut senders[sender];
                *at = (*at + steps).min(last);
                if is_new {
                    *sent = SentKeys::default();
                }
                for message in sent.updates(&states[*at], NODE, *at as u64) {
                    hear(&mut learned, message);
                }
            }
            let mut ring = KeyRing::default();
            learned.fill(&mut ring);
            let expected = state.keys_for(NODE).cloned().unwrap_or_default();
            prop_assert_eq!(&ring.keys, &expected.keys);
            prop_assert_eq!(&ring.spent, &expected.spent);
            if let Some(book) = state.keys_for(NODE) {
                let charged = book.charged.get(&IngressId::Node(NODE)).map(|counted| counted.latest);
                prop_assert_eq!(ring.charged, charged);
            }
            prop_assert_eq!(learned.role, state.nodes.get(&NODE).map(|node| node.role));
        }
    }
}
