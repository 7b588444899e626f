//! Decides which withdrawals of API keys a restore has lost, by the word of a member that has outlived it.

use pomona_common::limits::POSITIONS_PER_EPOCH;
use pomona_common::policy::key::KeyRecord;
use pomona_common::protocol::revived_keys::{FormerList, RevivedKeys};
use pomona_common::{KeyId, NodeId};

use crate::state::ClusterState;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LostWithdrawal {
    Revocation,
    Rotation { grace_until_s: u64 },
}

impl ClusterState {
    /// A member's word counts only for keys from before the latest restore, and a rented node's never does.
    pub fn lost_withdrawals(&self, node: NodeId, said: &RevivedKeys) -> Vec<(KeyId, LostWithdrawal)> {
        let Some(book) = self.keys_for(node).filter(|_| self.epoch > 0 && !said.is_empty()) else {
            return Vec::new();
        };
        let lost = |(id, key): (&KeyId, &KeyRecord)| {
            let was_gone = said.unlisted.get(id).is_some_and(|list| self.would_have_listed(list, key));
            if said.revoked.contains(id) || was_gone {
                return Some((*id, LostWithdrawal::Revocation));
            }
            let replaced = said.rotated.get(id).filter(|replaced| replaced.secret == key.secret)?;
            Some((*id, LostWithdrawal::Rotation { grace_until_s: replaced.grace_until_s }))
        };
        book.keys.iter().filter(|(_, key)| key.made_s <= self.epoch).filter_map(lost).collect()
    }

    /// Whether a list is newer than all that this state has of its epoch, and than the key.
    fn would_have_listed(&self, list: &FormerList, key: &KeyRecord) -> bool {
        let is_before = |end: &u64| {
            end / POSITIONS_PER_EPOCH == list.position / POSITIONS_PER_EPOCH && *end < list.position
        };
        self.epoch_ends.iter().any(is_before) && list.received_s.is_none_or(|at_s| key.made_s <= at_s)
    }
}

#[cfg(test)]
mod tests {
    use pomona_common::MachineRole;
    use pomona_common::policy::key::KeyHash;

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
        assert_eq!(state.lost_withdrawals(own, &said), [(key, LostWithdrawal::Revocation)]);
        assert_eq!(ClusterState { epoch: 0, ..state }.lost_withdrawals(own, &said), []);
    }
}
