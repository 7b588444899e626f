//! Digests of the parts of the state that control access, by which coordinators compare their replicas. Pure.

use std::collections::VecDeque;

use pomona_decide::ClusterState;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::tables::encode;

/// The parts, in the user's terms. Their order and contents are on the wire.
const PARTS: [&str; 4] = ["API keys", "operator grants", "join tokens", "members"];
/// Enough to overlap with a coordinator that is a slow round trip ahead or behind.
const KEPT_STATES: usize = 32;

/// Digests of the latest states with their applied indexes, the oldest first.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct RecentDigests(VecDeque<(u64, [u64; PARTS.len()])>);

impl RecentDigests {
    pub(crate) fn add(&mut self, index: u64, state: &ClusterState) {
        let nodes = state.nodes.iter().map(|(id, node)| (id, &node.name, node.role, node.approved, node.key));
        let members = (
            nodes.collect::<Vec<_>>(),
            state.revoked.keys().collect::<Vec<_>>(),
            state.coordinators.keys().collect::<Vec<_>>(),
        );
        let digests = [
            digest(&state.keys.keys),
            digest(&state.operators.of_nodes),
            digest(&(&state.tokens, &state.operators.of_tokens)),
            digest(&members),
        ];

        if self.0.len() == KEPT_STATES {
            self.0.pop_front();
        }
        self.0.push_back((index, digests));
    }

    /// The parts that differ at the latest index that both have; `None` without such an index.
    pub(crate) fn differences(&self, other: &Self) -> Option<Vec<&'static str>> {
        let (own, theirs) = self.0.iter().rev().find_map(|(index, own)| {
            let (_, theirs) = other.0.iter().rfind(|(other_index, _)| other_index == index)?;
            Some((own, theirs))
        })?;

        Some((0..PARTS.len()).filter(|part| own[*part] != theirs[*part]).map(|part| PARTS[part]).collect())
    }
}

/// Hashes the stored fields behind a fixed first byte, so that every version gets the same digest.
fn digest(value: &impl Serialize) -> u64 {
    const FIRST_BYTE: u8 = 12;
    let bytes = encode(value).unwrap_or_default();
    let hash =
        Sha256::new().chain_update([FIRST_BYTE]).chain_update(bytes.get(1..).unwrap_or_default()).finalize();
    u64::from_le_bytes(std::array::from_fn(|byte| hash[byte]))
}

#[cfg(test)]
mod tests {
    use pomona_common::policy::key::{KeyHash, KeyRecord};
    use pomona_common::{KeyId, NodeId, TokenId};
    use pomona_decide::{Command, apply};

    use super::*;

    const NODE: NodeId = NodeId::from_bits(7);

    fn team() -> ClusterState {
        let mut state = ClusterState::default();
        state.keys.keys.insert(KeyId::from_bits(1), KeyRecord::new("leaver", KeyHash([1; 32]), 1));
        apply(&mut state, &Command::AdmitNode { id: NODE, name: "mini".into(), now_s: 1 });
        state
    }

    fn changed(change: impl FnOnce(&mut ClusterState)) -> ClusterState {
        let mut state = team();
        change(&mut state);
        state
    }

    fn digests(states: &[(u64, &ClusterState)]) -> RecentDigests {
        let mut digests = RecentDigests::default();
        for (index, state) in states {
            digests.add(*index, state);
        }
        digests
    }

    #[test]
    fn a_difference_at_one_index_names_its_part() {
        let grant = pomona_decide::Grant { name: "ann".into(), granted_s: 1 };
        for (other, expected) in [
            (changed(|state| state.keys.keys.clear()), vec!["API keys"]),
            (
                changed(|state| state.keys.keys.values_mut().for_each(|key| key.secret.0[0] = 2)),
                vec!["API keys"],
            ),
            (changed(|state| state.operators.of_nodes.extend([(NODE, grant)])), vec!["operator grants"]),
            (
                changed(|state| state.operators.of_tokens.extend([(TokenId::from_bits(1), "ann".into())])),
                vec!["join tokens"],
            ),
            (changed(|state| state.nodes.clear()), vec!["members"]),
            (changed(|state| state.coordinators.extend([(2, Default::default())])), vec!["members"]),
            (changed(|state| state.plan.id += 1), vec![]),
        ] {
            assert_eq!(digests(&[(9, &team())]).differences(&digests(&[(9, &other)])), Some(expected));
        }
    }

    #[test]
    fn lag_is_no_difference() {
        let (before, after) = (team(), changed(|state| state.keys.keys.clear()));
        let leader = digests(&[(9, &before), (10, &after)]);

        assert_eq!(leader.differences(&digests(&[(9, &before)])), Some(vec![]));
        assert_eq!(leader.differences(&digests(&[(8, &before)])), None);
    }

    #[test]
    fn only_the_latest_states_are_kept() {
        let state = team();
        let all: Vec<_> = (0..100).map(|index| (index, &state)).collect();

        assert_eq!(digests(&all).0.len(), KEPT_STATES);
        assert_eq!(digests(&all).differences(&digests(&all[99..])), Some(vec![]));
    }

    /// Other digests for the same state would show as a difference beside a released version.
    #[test]
    fn the_digests_of_a_state_never_change() {
        let released =
            [0xbfbc_f749_7c49_5d2f, 0xbce6_ac9c_34e4_60bf, 0xa421_f01e_fef7_88d1, 0x6ec5_ef27_84f4_56bf];
        assert_eq!(digests(&[(9, &team())]).0[0].1, released);
    }
}
