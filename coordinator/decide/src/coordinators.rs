//! Members of the coordinators' Raft group, and which of them vote: learners first, voters in odd numbers, one step at
//! a time.

use std::collections::{BTreeMap, BTreeSet};

use pomona_common::limits;

use crate::records::membership::CoordinatorRecord;

/// What Raft's members are.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Members {
    pub voters: BTreeSet<u64>,
    /// Members without a vote, and by how many entries each is behind; `None` when the leader has not heard of it.
    pub learners: BTreeMap<u64, Option<u64>>,
    /// While a change of voters is half done (joint consensus): those that vote after it.
    pub changing_to: Option<BTreeSet<u64>>,
}

impl Members {
    /// Whether a coordinator votes or follows.
    pub fn contains(&self, number: u64) -> bool {
        self.voters.contains(&number) || self.learners.contains_key(&number)
    }
}

/// The next step of the members toward the records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MemberChange {
    /// Let a new coordinator follow.
    AddLearner(u64),
    /// Let exactly these vote.
    SetVoters(BTreeSet<u64>),
    /// Forget one that neither votes nor is known.
    RemoveLearner(u64),
}

/// A learner that is behind by no more than this may vote: it catches up within a heartbeat.
const MAX_PROMOTION_LAG: u64 = 16;

/// The next step, and why; `None` when there is nothing to do. Removed coordinators lose their vote first, so that a
/// lost machine endangers the quorum no longer than necessary. The last voter goes once a learner that has caught up
/// can replace it.
pub fn next_member_change(
    records: &BTreeMap<u64, CoordinatorRecord>,
    members: &Members,
) -> Option<(MemberChange, &'static str)> {
    let known: BTreeSet<u64> = members.voters.iter().copied().filter(|n| records.contains_key(n)).collect();
    let ready: Vec<u64> = members
        .learners
        .iter()
        .filter(|(n, behind)| {
            records.contains_key(n) && behind.is_some_and(|behind| behind <= MAX_PROMOTION_LAG)
        })
        .map(|(n, _)| *n)
        .collect();
    if let Some(goal) = &members.changing_to {
        // The leader that began it may be gone. Until it ends, both the old and the new voters are needed.
        return Some((MemberChange::SetVoters(goal.clone()), "completing an unfinished membership change"));
    }
    if known != members.voters && !known.is_empty() {
        return Some((MemberChange::SetVoters(known), "a voter was removed from the cluster"));
    }
    if known.is_empty()
        && let Some(others) = odd_addition(0, ready.len())
    {
        let voters = ready.into_iter().take(others).collect();
        return Some((MemberChange::SetVoters(voters), "replacing the last voter, which was removed"));
    }
    if let Some(gone) = members.learners.keys().find(|n| !records.contains_key(n)) {
        return Some((MemberChange::RemoveLearner(*gone), "it was removed from the cluster"));
    }
    let mut reachable = records.iter().filter(|(_, record)| record.address.is_some());
    if let Some((new, _)) = reachable.find(|(n, _)| !members.contains(**n)) {
        return Some((MemberChange::AddLearner(*new), "it has joined and announced its address"));
    }
    let more = odd_addition(members.voters.len(), ready.len())?;
    let voters = members.voters.iter().copied().chain(ready.into_iter().take(more)).collect();
    Some((MemberChange::SetVoters(voters), "they have caught up and make the number of voters odd"))
}

/// Number of ready learners that become voters. An even number tolerates no more failures than the odd one below it,
/// and loses its quorum more easily: a pair is promoted at once, or one that makes the number odd.
fn odd_addition(voters: usize, ready: usize) -> Option<usize> {
    let fits = |more: &usize| (voters + more) % 2 == 1 && voters + more <= limits::COORDINATORS;
    (1..=ready).rev().find(fits)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn records(numbers: impl IntoIterator<Item = u64>) -> BTreeMap<u64, CoordinatorRecord> {
        let record =
            CoordinatorRecord { address: Some(([10, 0, 0, 1], 7712).into()), ..CoordinatorRecord::default() };
        numbers.into_iter().map(|number| (number, record.clone())).collect()
    }

    /// Carries a change out, as Raft would.
    fn carry_out(members: &mut Members, change: &MemberChange) {
        match change {
            MemberChange::AddLearner(n) => {
                members.learners.insert(*n, Some(0));
            }
            MemberChange::SetVoters(voters) => {
                // Without its vote it is no member any more.
                members.learners.retain(|n, _| !voters.contains(n));
                members.voters.clone_from(voters);
            }
            MemberChange::RemoveLearner(n) => {
                members.learners.remove(n);
            }
        }
    }

    fn settle(records: &BTreeMap<u64, CoordinatorRecord>, members: &mut Members) -> usize {
        let mut steps = 0;
        while let Some((change, _)) = next_member_change(records, members) {
            carry_out(members, &change);
            steps += 1;
            assert!(steps < 50, "no rest: {members:?}");
        }
        steps
    }

    #[test]
    fn second_coordinator_is_a_learner_until_a_third_joins() {
        let mut members = Members { voters: [1].into(), ..Members::default() };
        settle(&records([1, 2]), &mut members);
        assert_eq!(members.voters, [1].into());
        assert!(members.learners.contains_key(&2));
        settle(&records([1, 2, 3]), &mut members);
        assert_eq!(members.voters, [1, 2, 3].into());
        settle(&records([1, 2, 3, 4]), &mut members);
        assert_eq!(members.voters, [1, 2, 3].into());
        settle(&records([1, 2, 3, 4, 5]), &mut members);
        assert_eq!(members.voters, [1, 2, 3, 4, 5].into());
    }

    #[test]
    fn a_cluster_moves_off_its_first_coordinator() {
        let mut members = Members { voters: [1].into(), learners: [(2, None)].into(), ..Members::default() };
        assert_eq!(next_member_change(&records([2]), &members), None, "nobody has its state");
        members.learners.insert(2, Some(0));
        settle(&records([2]), &mut members);
        assert_eq!(members.voters, [2].into());
        assert!(members.learners.is_empty());
    }

    #[test]
    fn sole_voter_can_be_removed_before_its_successor_catches_up() {
        let mut members = Members { voters: [1].into(), ..Members::default() };
        settle(&records([2]), &mut members);
        assert_eq!(members.voters, [2].into());
    }

    #[test]
    fn pending_membership_change_completes_first() {
        let members =
            Members { voters: [1, 2, 3].into(), changing_to: Some([1, 2, 3].into()), ..Members::default() };
        let change = next_member_change(&records([1, 2, 3, 4]), &members).map(|(change, _)| change);
        assert_eq!(change, Some(MemberChange::SetVoters([1, 2, 3].into())));
    }

    #[test]
    fn lagging_learner_is_not_promoted() {
        let members = Members {
            voters: [1].into(),
            learners: [(2, Some(0)), (3, Some(5000))].into(),
            ..Members::default()
        };
        assert_eq!(next_member_change(&records([1, 2, 3]), &members), None);
    }

    proptest! {
        /// From any members, with records that change at random: the steps end, only known coordinators vote, voters
        /// are only taken away by removal, and some voter always stays.
        #[test]
        fn raft_membership_follows_coordinator_records(
            wanted in prop::collection::vec(prop::collection::btree_set(1..9u64, 1..6), 1..12),
        ) {
            let mut members = Members { voters: [wanted[0].first().copied().unwrap_or(1)].into(), ..Members::default() };
            let mut records = records(wanted[0].clone());
            for mut numbers in wanted {
                if numbers.is_disjoint(&members.voters) && numbers.iter().all(|n| !records.contains_key(n)) {
                    // As `remove` does: one that knows the state stays.
                    numbers.extend(members.voters.first());
                }
                records = self::records(numbers.clone());
                let before = members.voters.clone();
                settle(&records, &mut members);
                prop_assert!(members.voters.is_subset(&numbers));
                prop_assert!(!members.voters.is_empty());
                for voter in before.intersection(&numbers) {
                    prop_assert!(members.voters.contains(voter), "{voter} lost its vote");
                }
                prop_assert_eq!(members.voters.len() + members.learners.len(), numbers.len());
                let spare = members.learners.len();
                prop_assert!(members.voters.len() >= limits::COORDINATORS || spare <= 1, "{:?}", members);
            }
        }
    }
}
