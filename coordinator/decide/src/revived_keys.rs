//! Decides which withdrawals a restore has lost, by the word of a member that has outlived it.

use pomona_common::limits::POSITIONS_PER_EPOCH;
use pomona_common::policy::key::KeyRecord;
use pomona_common::protocol::revived_keys::{FormerList, OtherSecret, RevivedKeys};
use pomona_common::{KeyId, ModelName, NodeId};

use crate::state::ClusterState;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LostWithdrawal {
    Revocation(KeyId),
    Rotation(KeyId),
    PrivateKey(KeyId),
    PrivateModel(ModelName),
}

impl ClusterState {
    /// A member's word counts only for keys from before the latest restore, and a rented node's never does.
    pub fn lost_withdrawals(&self, node: NodeId, said: &RevivedKeys) -> Vec<LostWithdrawal> {
        let Some(book) = self.keys_for(node).filter(|_| self.epoch > 0 && !said.is_empty()) else {
            return Vec::new();
        };
        let mut lost = Vec::new();
        for (id, key) in book.keys.iter().filter(|(_, key)| key.made_s <= self.epoch) {
            let was_gone = said.unlisted.get(id).is_some_and(|list| self.would_have_listed(list, key));
            if said.revoked.contains(id) || was_gone {
                lost.push(LostWithdrawal::Revocation(*id));
                continue;
            }
            if self.has_ended_secret(said, *id, key) {
                lost.push(LostWithdrawal::Rotation(*id));
            }
            if !key.terms.private && said.private_keys.get(id).is_some_and(|at| self.lacks(*at)) {
                lost.push(LostWithdrawal::PrivateKey(*id));
            }
        }

        let is_open =
            |model: &ModelName| self.catalogue.contains_key(model) && !self.clouds.is_private(model);
        let models = said.private_models.iter().filter(|(model, at)| is_open(model) && self.lacks(**at));
        lost.extend(models.map(|(model, _)| LostWithdrawal::PrivateModel(model.clone())));
        lost
    }

    /// Ends the grace of every rotated key, and names the keys whose old secret still worked. Only the recovery of a
    /// stopped coordinator calls it, which leaves no other replica.
    pub fn end_graces(&mut self, now_s: u64) -> Vec<String> {
        let mut ended = Vec::new();
        for key in self.keys.keys.values_mut() {
            if key.before.take().is_some_and(|(_, until_s)| now_s < until_s) {
                ended.push(key.name.clone());
            }
        }
        ended
    }

    fn has_ended_secret(&self, said: &RevivedKeys, id: KeyId, key: &KeyRecord) -> bool {
        // A rotation's grace ends no earlier than the rotation, and a secret from after the restore is no member's concern.
        let may_be_new = key.before.is_some_and(|(_, until_s)| until_s >= self.epoch);
        let is_lost = |other: &OtherSecret| other.epoch == self.epoch && self.was_cut_before(other.position);
        said.rotated.get(&id).is_some_and(|replaced| replaced.secret == key.secret)
            || (!may_be_new && said.other_secrets.get(&id).is_some_and(is_lost))
    }

    /// Whether a list is newer than all that this state has of its epoch, and than the key.
    fn would_have_listed(&self, list: &FormerList, key: &KeyRecord) -> bool {
        self.was_cut_before(list.position) && list.received_s.is_none_or(|at_s| key.made_s <= at_s)
    }

    /// Whether this state has the beginning of a position's epoch, but ends before the position.
    fn was_cut_before(&self, position: u64) -> bool {
        self.epoch_ends.iter().any(|end| epoch_of(*end) == epoch_of(position) && *end < position)
    }

    /// Whether a restore has lost a position, also with its whole epoch, as when one backup is restored twice.
    fn lacks(&self, position: u64) -> bool {
        let latest_end = self.epoch_ends.iter().rfind(|end| epoch_of(**end) <= epoch_of(position));
        epoch_of(position) < self.epoch && latest_end.is_some_and(|end| *end < position)
    }
}

fn epoch_of(position: u64) -> u64 {
    position / POSITIONS_PER_EPOCH
}

#[cfg(test)]
mod tests {
    use pomona_common::policy::key::KeyHash;
    use pomona_common::{MachineRole, ModelDigests, ModelRecord};

    use super::*;
    use crate::state::NodeRecord;

    #[test]
    fn only_a_teams_list_that_is_newer_than_the_backup_and_the_key_revokes_it() {
        let (key, [own, rented]) = (KeyId::from_bits(1), [1, 2].map(NodeId::from_bits));
        let mut state = ClusterState { epoch: 1000, epoch_ends: vec![20], ..ClusterState::default() };
        state.nodes.insert(own, NodeRecord::default());
        state.nodes.insert(rented, NodeRecord { role: MachineRole::Rented, ..NodeRecord::default() });
        state.keys.keys.insert(key, KeyRecord::new("k", KeyHash([1; 32]), 100));

        for (node, position, received_s, is_revoked) in [
            (own, 21, Some(200), true),
            (own, 21, None, true),
            (own, 20, Some(200), false),
            (own, 21, Some(99), false),
            // The list is of another restore, whose backup may be older than the key.
            (own, 500 * POSITIONS_PER_EPOCH + 21, Some(600), false),
            (rented, 21, Some(200), false),
        ] {
            let said = RevivedKeys {
                unlisted: [(key, FormerList { position, received_s })].into(),
                ..RevivedKeys::default()
            };
            assert_eq!(
                !state.lost_withdrawals(node, &said).is_empty(),
                is_revoked,
                "{position} {received_s:?}"
            );
        }

        let said = RevivedKeys { revoked: [key].into(), ..RevivedKeys::default() };
        assert_eq!(state.lost_withdrawals(own, &said), [LostWithdrawal::Revocation(key)]);
        assert_eq!(ClusterState { epoch: 0, ..state }.lost_withdrawals(own, &said), []);
    }

    #[test]
    fn a_secret_or_a_mark_is_withdrawn_only_by_a_list_that_the_restore_has_lost() {
        use LostWithdrawal::{PrivateKey, PrivateModel, Rotation};

        let (key, [own, rented]) = (KeyId::from_bits(1), [1, 2].map(NodeId::from_bits));
        let model: ModelName = "m".parse().unwrap();
        let mut state = ClusterState { epoch: 1000, epoch_ends: vec![20], ..ClusterState::default() };
        state.nodes.insert(own, NodeRecord::default());
        state.nodes.insert(rented, NodeRecord { role: MachineRole::Rented, ..NodeRecord::default() });
        state.keys.keys.insert(key, KeyRecord::new("k", KeyHash([1; 32]), 100));
        let record = ModelRecord {
            name: model.clone(),
            digests: ModelDigests::default(),
            weight_bytes: 1,
            dequantized_bytes: 1,
            kv_bytes_per_token: 1,
            context: 1,
            created_s: 0,
        };
        state.catalogue.insert(model.clone(), record);
        let said = |at: u64| RevivedKeys {
            other_secrets: [(key, OtherSecret { position: at, epoch: 1000 })].into(),
            private_keys: [(key, at)].into(),
            private_models: [(model.clone(), at)].into(),
            ..RevivedKeys::default()
        };

        let all = [Rotation(key), PrivateKey(key), PrivateModel(model.clone())];
        assert_eq!(state.lost_withdrawals(own, &said(21)), all);
        assert_eq!(state.lost_withdrawals(rented, &said(21)), []);
        assert_eq!(state.lost_withdrawals(own, &said(20)), [], "the backup is newer");
        assert_eq!(
            state.lost_withdrawals(own, &said(state.position(5))),
            [],
            "an operator has changed it since"
        );
        assert_eq!(
            state.lost_withdrawals(own, &said(500 * POSITIONS_PER_EPOCH)),
            all[1..],
            "another restore"
        );

        let recovered_again = ClusterState { epoch: 2000, ..state.clone() };
        assert_eq!(
            recovered_again.lost_withdrawals(own, &said(21)),
            all[1..],
            "the secret may be a later one"
        );

        state.keys.keys.get_mut(&key).unwrap().before = Some((KeyHash([0; 32]), 1000));
        assert_eq!(state.lost_withdrawals(own, &said(21)), all[1..], "rotated after the restore");
        assert_eq!(state.clone().end_graces(1000), [""; 0]);
        assert_eq!(state.end_graces(999), ["k"]);
        assert_eq!(state.lost_withdrawals(own, &said(21)), all);
    }
}
