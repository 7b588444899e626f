//! Facts about the cluster that a node may skip, under the rules of [`NodeFacts`](super::node_facts::NodeFacts).

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::id::ModelName;

/// Never rename a field or a variant in it: the names are on the wire.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CoordinatorFacts {
    /// Models of the catalogue that only nodes store whose owners decline other people's requests.
    pub withheld: BTreeSet<ModelName>,
    /// Whether no node that serves the team has a model loaded, or would load one on request.
    pub lacks_models: bool,
    /// Whether the cluster has an API key. Rented nodes, which get no keys, learn it only here.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_keys: bool,
    #[serde(skip_serializing_if = "RemovedCoordinators::is_default")]
    pub removed: RemovedCoordinators,
}

/// The coordinators that were removed or given up.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RemovedCoordinators {
    /// Of the state that lists them. A restore begins a new epoch, and may take removals back.
    pub epoch: u64,
    pub numbers: BTreeSet<u64>,
}

impl RemovedCoordinators {
    fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// Adds what the coordinator `from` says, unless it is removed itself. Within an epoch the list only grows, so a
    /// coordinator that lags takes nothing back.
    pub fn learn(&mut self, from: u64, said: &Self) {
        if self.numbers.contains(&from) {
            return;
        }

        if said.epoch > self.epoch {
            self.clone_from(said);
        } else {
            self.numbers.extend(&said.numbers);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The list after each coordinator has named its epoch and its removed ones.
    fn after(words: &[(u64, u64, &[u64])]) -> Vec<u64> {
        let mut known = RemovedCoordinators::default();
        for &(from, epoch, numbers) in words {
            known.learn(from, &RemovedCoordinators { epoch, numbers: numbers.iter().copied().collect() });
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
}
