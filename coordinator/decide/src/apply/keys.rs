//! Commands on API keys and their usage.

use pomona_common::policy::key::{KeyHash, KeyRecord, KeyTerms};
use pomona_common::policy::spending::{Batch, IngressId};
use pomona_common::{BatchOwner, KeyId, limits};

use super::{batches, clouds};
use crate::records::keys::Counted;
use crate::records::names::bad_name;
use crate::records::reply::Reply;
use crate::state::ClusterState;

fn unknown(id: KeyId) -> Reply {
    Reply::Refused(format!("no key {id}; see `pomona key list`"))
}

pub(super) fn make(state: &mut ClusterState, id: KeyId, record: &KeyRecord) -> Reply {
    if state.cluster.is_none() {
        return Reply::Refused("the cluster is not initialized yet: try again in a moment".into());
    }
    if let Some(why) = bad_name(&record.name).or_else(|| record.terms.problem()) {
        return Reply::Refused(why);
    }
    let keys = &mut state.keys.keys;
    match keys.get(&id) {
        Some(own) if own == record => return Reply::Unchanged,
        Some(_) => return Reply::Refused("this key already exists".into()),
        None => {}
    }
    if keys.values().any(|other| other.name == record.name) {
        return Reply::Refused(format!(
            "another key is called `{}`: rotate or revoke that one, or take another name",
            record.name
        ));
    }
    if keys.len() >= limits::KEYS {
        return Reply::Refused(format!(
            "the cluster has reached its limit of {} keys: revoke one with `pomona key revoke`",
            limits::KEYS
        ));
    }
    keys.insert(id, record.clone());
    Reply::Done
}

pub(super) fn rotate(
    state: &mut ClusterState,
    id: KeyId,
    secret: KeyHash,
    grace_until_s: u64,
    now_s: u64,
) -> Reply {
    let Some(record) = state.keys.keys.get_mut(&id) else {
        return unknown(id);
    };
    if record.secret == secret {
        return Reply::Unchanged;
    }
    // The one before that ends now: at most two open a key.
    let longest_s = now_s.saturating_add(limits::KEY_GRACE_MAX.as_secs());
    record.before = Some((record.secret, grace_until_s.min(longest_s)));
    record.secret = secret;
    Reply::Done
}

/// Without `ends_s`, the key keeps its end.
pub(super) fn change(state: &mut ClusterState, id: KeyId, terms: &KeyTerms, ends_s: Option<u64>) -> Reply {
    if let Some(why) = terms.problem() {
        return Reply::Refused(why);
    }
    let Some(record) = state.keys.keys.get_mut(&id) else {
        return unknown(id);
    };

    let expires_s = ends_s.or(record.expires_s);
    if record.terms == *terms && record.expires_s == expires_s {
        return Reply::Unchanged;
    }
    record.terms = terms.clone();
    record.expires_s = expires_s;
    Reply::Done
}

pub(super) fn revoke(state: &mut ClusterState, id: KeyId) -> Reply {
    if state.keys.keys.remove(&id).is_none() {
        return unknown(id);
    }
    state.keys.spent.retain(|account, _| account.key != id);
    clouds::forget_key(state, id);
    batches::forget_owner(state, BatchOwner::Key(id));
    Reply::Done
}

/// Counts the usage that endpoints report, each batch once. Ignores revoked keys, and endpoints that know no keys.
pub(super) fn charge(state: &mut ClusterState, charges: &[(IngressId, Batch)], now_s: u64) -> Reply {
    let mut reply = Reply::Unchanged;
    for (ingress, batch) in charges {
        let has_keys = match ingress {
            IngressId::Coordinator(number) => state.coordinators.contains_key(number),
            IngressId::Node(node) => state.keys_for(*node).is_some(),
        };
        let book = &mut state.keys;
        if !has_keys || book.has_counted(*ingress, batch) {
            continue;
        }
        let before = match book.charged.get(ingress) {
            Some(counted) if counted.latest.0 != batch.instance => Some(counted.latest.0),
            Some(counted) => counted.before,
            None => None,
        };
        let latest = (batch.instance, batch.number);
        book.charged.insert(*ingress, Counted { latest, before });
        book.add_spent(batch.spent.iter().take(limits::BATCH_ENTRIES), now_s);
        reply = Reply::Done;
    }
    // Windows expire late, so that one coordinator's wrong clock cannot erase current usage.
    state.keys.spent.retain(|_, windows| !windows.is_long_over(now_s));
    reply
}

pub(super) fn forget_entry(state: &mut ClusterState, ingress: IngressId) {
    state.keys.charged.remove(&ingress);
    batches::forget_owner(state, BatchOwner::Keyless(ingress));
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use pomona_common::policy::spending::{Account, Amount, Spent};
    use pomona_common::{ClusterId, MachineRole, NodeId};

    use super::*;
    use crate::state::NodeRecord;

    const KEY: KeyId = KeyId::from_bits(1);
    const NODE: NodeId = NodeId::from_bits(7);

    fn record(name: &str) -> KeyRecord {
        KeyRecord::new(name, KeyHash([1; 32]), 5)
    }

    fn cluster() -> ClusterState {
        let mut state = ClusterState {
            cluster: Some(ClusterId::from_bits(1)),
            nodes: [(NODE, NodeRecord::default())].into(),
            ..ClusterState::default()
        };
        assert_eq!(make(&mut state, KEY, &record("ci")), Reply::Done);
        state
    }

    #[test]
    fn key_names_are_unique_and_revocation_is_immediate() {
        let mut state = cluster();
        assert_eq!(make(&mut state, KEY, &record("ci")), Reply::Unchanged);
        let other = KeyId::from_bits(2);
        for bad in ["ci", "", "a\nb"] {
            let reply = make(&mut state, other, &record(bad));
            assert_matches!(reply, Reply::Refused(_), "{bad:?}");
        }
        assert_eq!(make(&mut state, other, &record("dev")), Reply::Done);
        assert_eq!(state.keys.find("dev"), Some(other));
        assert_eq!(state.keys.find(&other.to_string()), Some(other));
        assert_eq!(revoke(&mut state, other), Reply::Done);
        assert_matches!(revoke(&mut state, other), Reply::Refused(_));
    }

    #[test]
    fn rotation_keeps_one_previous_secret() {
        let mut state = cluster();
        for (secret, until_s) in [([2; 32], 10), ([3; 32], 20)] {
            assert_eq!(rotate(&mut state, KEY, KeyHash(secret), until_s, 5), Reply::Done);
        }
        let record = &state.keys.keys[&KEY];
        assert_eq!(record.secret, KeyHash([3; 32]));
        assert_eq!(record.before, Some((KeyHash([2; 32]), 20)));
        // The same command once more, after its answer was lost.
        assert_eq!(rotate(&mut state, KEY, KeyHash([3; 32]), 20, 5), Reply::Unchanged);
        assert_eq!(rotate(&mut state, KEY, KeyHash([4; 32]), u64::MAX, 5), Reply::Done);
        let longest_s = 5 + limits::KEY_GRACE_MAX.as_secs();
        let before = state.keys.keys[&KEY].before.map(|(_, until_s)| until_s);
        assert_eq!(before, Some(longest_s));
    }

    #[test]
    fn a_key_is_prolonged_unless_it_is_revoked() {
        let (mut state, terms) = (cluster(), KeyTerms::default());
        assert_eq!(change(&mut state, KEY, &terms, Some(10)), Reply::Done);
        assert_eq!(change(&mut state, KEY, &terms, Some(900)), Reply::Done);
        assert_eq!(change(&mut state, KEY, &terms, Some(900)), Reply::Unchanged);
        assert_eq!(state.keys.keys[&KEY], KeyRecord { expires_s: Some(900), ..record("ci") });

        let private = KeyTerms { private: true, ..KeyTerms::default() };
        assert_eq!(change(&mut state, KEY, &private, None), Reply::Done);
        let mut invalid = KeyTerms::default();
        invalid.limits.concurrency = Some(0);
        assert_matches!(change(&mut state, KEY, &invalid, Some(2000)), Reply::Refused(_));
        assert_eq!(state.keys.keys[&KEY].expires_s, Some(900));

        assert_eq!(revoke(&mut state, KEY), Reply::Done);
        assert_matches!(change(&mut state, KEY, &terms, Some(2000)), Reply::Refused(_));
        assert!(state.keys.keys.is_empty());
    }

    #[test]
    fn rented_machine_receives_no_keys() {
        let mut state = cluster();
        assert!(state.keys_for(NODE).is_some_and(|book| book.keys.len() == 1));
        if let Some(node) = state.nodes.get_mut(&NODE) {
            node.role = MachineRole::Rented;
        }
        assert_eq!(state.keys_for(NODE), None);
        assert_eq!(state.keys_for(NodeId::from_bits(8)), None);
    }

    #[test]
    fn charges_need_a_known_key_and_are_idempotent() {
        let mut state = cluster();
        let amount = Amount { requests: 1, tokens: 10 };
        let of =
            |key, model: Option<&str>| Account { key, model: model.and_then(|model| model.parse().ok()) };
        let accounts = [of(KEY, None), of(KEY, Some("org/none")), of(KeyId::from_bits(9), None)];
        let at_s = 60;
        let spent = accounts.map(|account| Spent { account, at_s, amount });
        let batch = Batch { instance: 3, number: 1, spent: spent.into() };
        let charges = [(IngressId::Node(NODE), batch)];
        assert_eq!(charge(&mut state, &charges, 60), Reply::Done);
        assert_eq!(charge(&mut state, &charges, 61), Reply::Unchanged);
        assert_eq!(state.keys.spent.len(), 1);
        assert_eq!(state.keys.spent[&of(KEY, None)].day(61), amount);
        let stranger = [(IngressId::Node(NodeId::from_bits(99)), charges[0].1.clone())];
        assert_eq!(charge(&mut state, &stranger, 61), Reply::Unchanged);
        // After the next process has told something, nothing more of this one counts.
        let of_instance = |instance, number| {
            let batch = Batch { instance, number, spent: Vec::new() };
            [(IngressId::Node(NODE), batch)]
        };
        assert_eq!(charge(&mut state, &of_instance(4, 1), 61), Reply::Done);
        for old in [of_instance(3, 2), of_instance(4, 1)] {
            assert_eq!(charge(&mut state, &old, 61), Reply::Unchanged);
        }
        if let Some(node) = state.nodes.get_mut(&NODE) {
            node.role = MachineRole::Rented;
        }
        assert_eq!(charge(&mut state, &of_instance(4, 2), 61), Reply::Unchanged);
        // Some days later nothing is left of it.
        assert_eq!(charge(&mut state, &[], 2 * 86_400), Reply::Unchanged);
        assert_eq!(state.keys.spent.len(), 1);
        assert_eq!(charge(&mut state, &[], 3 * 86_400), Reply::Unchanged);
        assert!(state.keys.spent.is_empty());
    }
}
