//! A node's memory of revocations and rotations, which a coordinator loses when it is restored from a backup.

use std::collections::{BTreeMap, VecDeque};

use pomona_common::limits::{KEYS, POSITIONS_PER_EPOCH};
use pomona_common::policy::key::KeyRecord;
use pomona_common::protocol::revived_keys::{FormerList, ReplacedSecret, RevivedKeys};
use pomona_common::{KeyId, MachineRole};
use serde::{Deserialize, Serialize};

use crate::learned::KeyCache;

/// Updates come here before the cache. A restore begins an epoch, so only a change within one is a withdrawal.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Withdrawals {
    revoked: VecDeque<KeyId>,
    secrets: VecDeque<ReplacedSecret>,
    unlisted: BTreeMap<KeyId, FormerList>,
    /// When the cache's list arrived, in seconds since 1970.
    received_s: Option<u64>,
}

impl Withdrawals {
    pub fn observe_list(
        &mut self,
        cache: &KeyCache,
        (applied, ids, role): (u64, &[KeyId], MachineRole),
        now_s: u64,
    ) {
        if applied < cache.applied {
            return;
        }
        let former = FormerList { position: cache.applied, received_s: self.received_s.replace(now_s) };
        // A rented node's list is empty, whatever keys there are.
        if role == MachineRole::Rented || cache.role.is_none_or(|before| before == MachineRole::Rented) {
            return;
        }

        let is_listed = |id: &KeyId| ids.binary_search(id).is_ok();
        self.unlisted.retain(|id, _| is_listed(id));
        if is_one_epoch(applied, cache.applied) {
            cache.keys.keys().filter(|id| !is_listed(id)).for_each(|id| remember(&mut self.revoked, *id));
        } else {
            self.unlisted
                .extend(ids.iter().filter(|id| !cache.keys.contains_key(id)).map(|id| (*id, former)));
        }
    }

    pub fn observe_key(&mut self, cache: &KeyCache, applied: u64, id: KeyId, record: &KeyRecord) {
        if let Some(Some((at, known))) = cache.keys.get(&id)
            && *at <= applied
            && is_one_epoch(*at, applied)
            && known.secret != record.secret
        {
            let grace = record.before.filter(|(secret, _)| *secret == known.secret);
            let grace_until_s = grace.map_or(0, |(_, until_s)| until_s);
            remember(&mut self.secrets, ReplacedSecret { secret: known.secret, grace_until_s });
        }
    }

    /// The keys of the cache that contradict this memory.
    pub fn revived(&self, cache: &KeyCache) -> RevivedKeys {
        let replaced: BTreeMap<_, _> = self.secrets.iter().map(|old| (old.secret.0, *old)).collect();
        let rotated = cache.records().filter_map(|(id, key)| Some((id, *replaced.get(&key.secret.0)?)));
        RevivedKeys {
            revoked: self.revoked.iter().copied().filter(|id| cache.keys.contains_key(id)).collect(),
            unlisted: self.unlisted.clone(),
            rotated: rotated.collect(),
        }
    }
}

fn is_one_epoch(one: u64, other: u64) -> bool {
    one / POSITIONS_PER_EPOCH == other / POSITIONS_PER_EPOCH
}

fn remember<T>(latest: &mut VecDeque<T>, value: T) {
    if latest.len() >= KEYS {
        latest.pop_front();
    }
    latest.push_back(value);
}

#[cfg(test)]
mod tests {
    use pomona_common::policy::key::KeyHash;

    use super::*;

    #[derive(Default)]
    struct Node(KeyCache, Withdrawals);

    impl Node {
        /// Takes the keys as ids with the bytes of their secrets.
        fn learn(&mut self, applied: u64, role: MachineRole, keys: &[(u128, u8)]) -> RevivedKeys {
            let ids = Vec::from_iter(keys.iter().map(|(id, _)| KeyId::from_bits(*id)));
            self.1.observe_list(&self.0, (applied, &ids, role), 50);
            self.0.learn_keys(applied, &ids, role);
            for (id, (_, secret)) in ids.into_iter().zip(keys) {
                let record = KeyRecord::new("k", KeyHash([*secret; 32]), 0);
                self.1.observe_key(&self.0, applied, id, &record);
                self.0.learn_key(applied, id, record);
            }
            self.1.revived(&self.0)
        }
    }

    #[test]
    fn a_restore_that_brings_back_a_key_or_a_secret_is_noticed_each_time() {
        let (mut node, backup) = (Node::default(), [(1, 1), (2, 2), (3, 3)]);
        node.learn(5, MachineRole::Rack, &backup);
        assert!(node.learn(9, MachineRole::Rack, &[(2, 9), (3, 3)]).is_empty());

        for epoch in [1, 2] {
            let revived = node.learn(epoch * POSITIONS_PER_EPOCH, MachineRole::Rack, &backup);
            assert_eq!(Vec::from_iter(revived.revoked), [KeyId::from_bits(1)]);
            assert_eq!(Vec::from_iter(revived.rotated.into_keys()), [KeyId::from_bits(2)]);
            assert_eq!(
                revived.unlisted[&KeyId::from_bits(1)],
                FormerList { position: 9, received_s: Some(50) }
            );
        }
    }

    #[test]
    fn keys_that_a_restore_or_a_rented_role_hides_are_not_revoked() {
        let mut node = Node::default();
        node.learn(5, MachineRole::Rack, &[(1, 1)]);
        node.learn(6, MachineRole::Rented, &[]);
        assert!(node.learn(7, MachineRole::Rack, &[(1, 1)]).is_empty());

        node.learn(POSITIONS_PER_EPOCH, MachineRole::Rack, &[]);
        assert!(node.learn(2 * POSITIONS_PER_EPOCH, MachineRole::Rack, &[(1, 1)]).revoked.is_empty());
    }
}
