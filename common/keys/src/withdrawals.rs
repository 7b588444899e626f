//! A node's memory of revocations, rotations and marks of privacy, which a coordinator loses when it is restored from a backup.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use pomona_common::limits::{KEYS, POSITIONS_PER_EPOCH};
use pomona_common::policy::key::KeyRecord;
use pomona_common::protocol::coordinator_facts::PrivateModels;
use pomona_common::protocol::revived_keys::{FormerList, OtherSecret, ReplacedSecret, RevivedKeys};
use pomona_common::{KeyId, MachineRole, ModelName};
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
    other_secrets: BTreeMap<KeyId, OtherSecret>,
    private_keys: BTreeMap<KeyId, u64>,
    /// The latest list.
    private_models: PrivateModels,
    /// Models that a restore has taken off that list, with the position of the last list that had them.
    lost_private_models: BTreeMap<ModelName, u64>,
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
        self.other_secrets.retain(|id, _| is_listed(id));
        self.private_keys.retain(|id, _| is_listed(id));
        if is_one_epoch(applied, cache.applied) {
            cache.keys.keys().filter(|id| !is_listed(id)).for_each(|id| remember(&mut self.revoked, *id));
        } else {
            self.unlisted
                .extend(ids.iter().filter(|id| !cache.keys.contains_key(id)).map(|id| (*id, former)));
        }
    }

    pub fn observe_key(&mut self, cache: &KeyCache, applied: u64, id: KeyId, record: &KeyRecord) {
        let Some(listed) = cache.keys.get(&id) else {
            return;
        };
        // A node that joined after a rotation learns of it only here.
        if let Some((secret, _)) = record.before {
            remember(&mut self.secrets, ReplacedSecret { secret });
        }
        let Some((at, known)) = listed.as_ref().filter(|(at, _)| *at <= applied) else {
            return;
        };

        let is_restored = !is_one_epoch(*at, applied);
        if known.secret != record.secret {
            if is_restored {
                self.other_secrets
                    .insert(id, OtherSecret { position: *at, epoch: applied / POSITIONS_PER_EPOCH });
            } else {
                self.other_secrets.remove(&id);
                remember(&mut self.secrets, ReplacedSecret { secret: known.secret });
            }
        }
        if record.terms.private {
            self.private_keys.remove(&id);
        } else if is_restored && known.terms.private {
            self.private_keys.insert(id, *at);
        }
    }

    /// Returns whether the list has other names or another epoch than the last one.
    pub fn observe_private_models(&mut self, list: &PrivateModels) -> bool {
        if list.position < self.private_models.position {
            return false;
        }
        let former = std::mem::replace(&mut self.private_models, list.clone());
        let is_restored = !is_one_epoch(former.position, list.position);
        let is_new = is_restored || former.names != list.names;
        if is_restored {
            self.lost_private_models.extend(former.names.into_iter().map(|name| (name, former.position)));
        }
        self.lost_private_models.retain(|name, _| !list.names.contains(name));
        is_new
    }

    pub fn private_models(&self) -> &BTreeSet<ModelName> {
        &self.private_models.names
    }

    /// The keys of the cache that contradict this memory.
    pub fn revived(&self, cache: &KeyCache) -> RevivedKeys {
        let replaced: BTreeMap<_, _> = self.secrets.iter().map(|old| (old.secret.0, *old)).collect();
        let rotated = cache.records().filter_map(|(id, key)| Some((id, *replaced.get(&key.secret.0)?)));
        let listed =
            self.private_models.names.iter().map(|name| (name.clone(), self.private_models.position));
        RevivedKeys {
            revoked: self.revoked.iter().copied().filter(|id| cache.keys.contains_key(id)).collect(),
            unlisted: self.unlisted.clone(),
            rotated: rotated.collect(),
            other_secrets: self.other_secrets.clone(),
            private_keys: self.private_keys.clone(),
            private_models: self.lost_private_models.clone().into_iter().chain(listed).collect(),
        }
    }
}

fn is_one_epoch(one: u64, other: u64) -> bool {
    one / POSITIONS_PER_EPOCH == other / POSITIONS_PER_EPOCH
}

fn remember<T: PartialEq>(latest: &mut VecDeque<T>, value: T) {
    if latest.contains(&value) {
        return;
    }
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

    /// What a node reports after these records of one key.
    fn after(records: &[(u64, &KeyRecord)]) -> RevivedKeys {
        let (Node(mut cache, mut withdrawals), id) = (Node::default(), KeyId::from_bits(1));
        for (applied, record) in records {
            withdrawals.observe_list(&cache, (*applied, &[id], MachineRole::Rack), 50);
            cache.learn_keys(*applied, &[id], MachineRole::Rack);
            withdrawals.observe_key(&cache, *applied, id, record);
            cache.learn_key(*applied, id, (*record).clone());
        }
        withdrawals.revived(&cache)
    }

    #[test]
    fn a_node_that_saw_no_rotation_still_reports_an_ended_secret() {
        let first = KeyRecord::new("k", KeyHash([1; 32]), 0);
        let rotated = |byte| KeyRecord {
            secret: KeyHash([byte; 32]),
            before: Some((KeyHash([byte - 1; 32]), 99)),
            ..first.clone()
        };
        let restored = (POSITIONS_PER_EPOCH, &first);

        assert_eq!(after(&[(9, &rotated(2)), restored]).rotated.len(), 1);
        assert_eq!(
            after(&[(9, &rotated(3)), restored]).other_secrets,
            [(KeyId::from_bits(1), OtherSecret { position: 9, epoch: 1 })].into()
        );
        assert!(after(&[(9, &rotated(3)), restored, (POSITIONS_PER_EPOCH + 1, &rotated(7))]).is_empty());
        assert!(after(&[(9, &first), restored]).is_empty());
    }

    #[test]
    fn only_a_restore_loses_a_mark_of_privacy() {
        let open = KeyRecord::new("k", KeyHash([1; 32]), 0);
        let mut private = open.clone();
        private.terms.private = true;
        let restored = (POSITIONS_PER_EPOCH, &open);
        assert_eq!(after(&[(9, &private), restored]).private_keys, [(KeyId::from_bits(1), 9)].into());
        assert!(after(&[(9, &private), (10, &open), restored]).is_empty());
        assert!(after(&[(9, &private), restored, (POSITIONS_PER_EPOCH + 1, &private)]).is_empty());

        let mut withdrawals = Withdrawals::default();
        for (position, is_private, reported) in [
            (5, true, Some(5)),
            (4, false, Some(5)),
            (6, false, None),
            (9, true, Some(9)),
            (POSITIONS_PER_EPOCH, false, Some(9)),
            (POSITIONS_PER_EPOCH + 1, true, Some(POSITIONS_PER_EPOCH + 1)),
            (POSITIONS_PER_EPOCH + 2, false, None),
        ] {
            let names = BTreeSet::from_iter(is_private.then(|| "m".parse().unwrap()));
            withdrawals.observe_private_models(&PrivateModels { position, names });
            let said = withdrawals.revived(&KeyCache::default()).private_models;
            assert_eq!(said.into_values().next(), reported, "{position}");
        }
    }
}
