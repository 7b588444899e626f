//! What only one coordinator knows of the cluster. A node may skip these facts, under the rules of [`NodeFacts`](super::node_facts::NodeFacts).

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::catalogue::ModelDigests;
use crate::id::ModelName;
use crate::policy::truncation::LengthRefusals;
use crate::version_settings::ToldSettings;

/// Never rename a field or a variant in it: the names are on the wire.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct CoordinatorFacts {
    /// The settings of the catalogue's versions, as far as their holders have told them.
    pub settings: BTreeMap<ModelName, (ModelDigests, ToldSettings)>,
    /// Largest usable context of each model on any node that serves the team, in tokens.
    pub contexts: BTreeMap<ModelName, u32>,
    /// For the team's nodes: refusals of long inputs. Coordinators learn each other's through their nodes.
    pub length_refusals: LengthRefusals,
    /// For a rented node: whether this coordinator requires API keys.
    pub needs_keys: bool,
    /// Models of the catalogue that only nodes store whose owners decline other people's requests.
    pub withheld: BTreeSet<ModelName>,
    /// Whether no node that serves the team has a model loaded, or would load one on request.
    pub lacks_models: bool,
    /// Whether the cluster has an API key. Rented nodes, which get no keys, learn it only here.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_keys: bool,
    #[serde(skip_serializing_if = "RemovedCoordinators::is_default")]
    pub removed: RemovedCoordinators,
    /// The coordinators that share a working quorum with this one now, itself included. Empty if it is alone.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub quorum: BTreeSet<u64>,
    /// For each copy that this coordinator wants the node to make, whether it may run now. One that none allows pauses.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub copies: BTreeMap<ModelName, bool>,
    /// Digests of the node's weights that this coordinator knows not to be public, and keeps from rented nodes.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub unpublished: BTreeSet<String>,
    /// For a rented node: the models that its own endpoint must not offer.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub not_public: BTreeSet<ModelName>,
    /// For the team's nodes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub private_models: Option<PrivateModels>,
}

/// The models that are private at a position of the log.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrivateModels {
    pub position: u64,
    pub names: BTreeSet<ModelName>,
}

/// The coordinators that were removed or given up.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RemovedCoordinators {
    /// Epoch of the state that lists the removals. A restore begins a new epoch, and may take removals back.
    pub epoch: u64,
    pub numbers: BTreeSet<u64>,
    /// The first and last of each run of numbers that was given up as a whole.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub ranges: BTreeSet<(u64, u64)>,
}

/// The signs of a copy of the cluster, as a node sees them.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct FoundCopies {
    /// The numbers under which the node has a session with a copy.
    pub connected: Vec<u64>,
    /// An epoch that outranks that of a working quorum.
    pub epoch: Option<u64>,
}

impl RemovedCoordinators {
    fn is_default(&self) -> bool {
        *self == Self::default()
    }

    pub fn contains(&self, number: u64) -> bool {
        self.numbers.contains(&number)
            || self.ranges.iter().any(|(first, last)| (*first..=*last).contains(&number))
    }

    /// Follows the facts of the connected coordinators, by their numbers.
    ///
    /// A notice lapses while its sender's number shares a working quorum with those that it names: the real owner of
    /// that number has not given them up.
    pub fn review(&mut self, connected: &BTreeMap<u64, CoordinatorFacts>) -> FoundCopies {
        let latest_epoch = connected.values().map(|facts| facts.removed.epoch).fold(self.epoch, u64::max);
        let mut copies = FoundCopies::default();

        for (from, CoordinatorFacts { removed, .. }) in connected {
            let contradicts =
                |other: &&CoordinatorFacts| other.quorum.contains(from) && removed.names_any(&other.quorum);
            match connected.values().find(contradicts) {
                None => self.learn(*from, removed),
                // Within one epoch, the other coordinator only lags behind an ordinary removal.
                Some(other) if other.removed.epoch == removed.epoch => {}
                Some(_) => copies.connected.push(*from),
            }
        }

        for (from, facts) in connected {
            if facts.quorum.is_empty() || self.contains(*from) {
                continue;
            }
            if self.names_any(&facts.quorum) {
                self.clone_from(&facts.removed);
            }
            if facts.removed.epoch < latest_epoch {
                copies.epoch = Some(latest_epoch);
            }
        }
        copies
    }

    fn names_any(&self, numbers: &BTreeSet<u64>) -> bool {
        numbers.iter().any(|number| self.contains(*number))
    }

    /// Adds what the coordinator `from` says, unless it is removed itself. Within an epoch the list only grows, so a
    /// coordinator that lags takes nothing back.
    fn learn(&mut self, from: u64, said: &Self) {
        if self.contains(from) {
            return;
        }

        if said.epoch > self.epoch {
            self.clone_from(said);
        } else {
            self.numbers.extend(&said.numbers);
            self.ranges.extend(&said.ranges);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn facts(epoch: u64, removed: &[u64], quorum: &[u64]) -> CoordinatorFacts {
        let numbers = removed.iter().copied().collect();
        CoordinatorFacts {
            removed: RemovedCoordinators { epoch, numbers, ranges: BTreeSet::new() },
            quorum: quorum.iter().copied().collect(),
            ..CoordinatorFacts::default()
        }
    }

    /// The list after each coordinator has named its epoch and its removed ones.
    fn after(words: &[(u64, u64, &[u64])]) -> Vec<u64> {
        let mut known = RemovedCoordinators::default();
        for &(from, epoch, numbers) in words {
            known.review(&[(from, facts(epoch, numbers, &[]))].into());
        }
        Vec::from_iter(known.numbers)
    }

    #[test]
    fn a_removed_coordinator_is_not_believed_even_after_its_own_recovery() {
        assert_eq!(after(&[(2, 0, &[1]), (1, 99, &[2, 3])]), [1]);
        assert_eq!(after(&[(3, 50, &[1, 2]), (1, 99, &[2, 3])]), [1, 2]);
    }

    #[test]
    fn only_a_later_epoch_takes_a_removal_back() {
        assert_eq!(after(&[(2, 0, &[1]), (3, 0, &[])]), [1], "the third lags");
        assert_eq!(after(&[(2, 0, &[1]), (2, 7, &[])]), [0; 0], "the second was restored");
        assert_eq!(after(&[(1, 7, &[]), (2, 0, &[1])]), [1], "the first was restored beside its successor");
    }

    #[test]
    fn a_copys_notice_does_not_count_beside_the_real_quorum() {
        let mut known = RemovedCoordinators::default();
        let connected = [(1, facts(99, &[2, 3], &[])), (2, facts(0, &[], &[1, 2, 3]))];

        assert_eq!(known.review(&connected.into()), FoundCopies { connected: vec![1], epoch: Some(99) });
        assert_eq!(known, RemovedCoordinators::default());
    }

    #[test]
    fn a_copys_notice_lapses_once_the_real_owner_of_its_number_is_heard() {
        let mut known = RemovedCoordinators::default();
        let mut copy = facts(99, &[2, 3], &[]);
        copy.removed.ranges.insert((4, 1000));
        assert_eq!(known.review(&[(1, copy)].into()), FoundCopies::default());
        assert!(known.contains(2) && known.contains(1000) && !known.contains(1001));

        assert_eq!(known.review(&[(1, facts(0, &[], &[1, 2]))].into()).epoch, Some(99));
        assert_eq!(known, RemovedCoordinators::default());
    }

    #[test]
    fn a_majority_that_was_given_up_stays_refused_although_it_has_a_quorum() {
        let mut known = RemovedCoordinators::default();
        let given_up = (1, facts(0, &[], &[1, 2]));

        assert_eq!(
            known.review(&[given_up.clone(), (3, facts(99, &[1, 2], &[]))].into()),
            FoundCopies::default()
        );
        assert_eq!(known.review(&[given_up].into()), FoundCopies::default());
        assert_eq!(known.numbers, [1, 2].into());
    }

    #[test]
    fn an_ordinary_removal_counts_once_the_quorum_has_left_the_removed_one_out() {
        let mut known = RemovedCoordinators::default();
        let leader = (2, facts(0, &[1], &[2, 3]));

        assert_eq!(
            known.review(&[leader.clone(), (3, facts(0, &[], &[1, 2, 3]))].into()),
            FoundCopies::default()
        );
        assert_eq!(known.review(&[leader, (3, facts(0, &[], &[2, 3]))].into()), FoundCopies::default());
        assert_eq!(known.numbers, [1].into());
    }
}
