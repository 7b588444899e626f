//! The stored weights that came from a path or a private repository, and the peers that may copy them.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;
use pomona_common::MachineRole;
use pomona_link::{Role, Standing};

/// Digests of weights.
#[derive(Debug, Default)]
pub(crate) struct Unpublished {
    own: Mutex<BTreeSet<String>>,
    /// The marks that each coordinator knows of. A copy from before the mark has none of its own.
    of_coordinators: Mutex<BTreeMap<u64, BTreeSet<String>>>,
}

impl Unpublished {
    /// The weights with a mark in this store.
    pub(crate) fn own(&self) -> BTreeSet<String> {
        self.own.lock().clone()
    }

    pub(crate) fn has_own_mark(&self, weights: &str) -> bool {
        self.own.lock().contains(weights)
    }

    pub(super) fn set_own(&self, weights: BTreeSet<String>) {
        *self.own.lock() = weights;
    }

    pub(crate) fn learn(&self, coordinator: u64, weights: BTreeSet<String>) {
        self.of_coordinators.lock().insert(coordinator, weights);
    }

    /// A relay hides the node behind it, so marked weights pass only through a coordinator that knows the mark.
    pub(crate) fn may_send(&self, weights: &str, (peer, standing): (Role, Option<Standing>)) -> bool {
        let known = self.of_coordinators.lock();
        if !self.has_own_mark(weights) && known.values().all(|marks| !marks.contains(weights)) {
            return true;
        }
        match peer.coordinator() {
            Some(number) => known.get(&number).is_some_and(|marks| marks.contains(weights)),
            None => matches!(
                standing,
                Some(Standing::Authority | Standing::Member(MachineRole::Laptop | MachineRole::Rack))
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use pomona_common::NodeId;

    use super::*;

    #[test]
    fn marked_weights_go_only_to_the_team_and_through_coordinators_that_know_the_mark() {
        let node = |role| (Role::Node(NodeId::from_bits(1)), Some(Standing::Member(role)));
        let relay = |number| (Role::Coordinator(number), None);
        let peers = [node(MachineRole::Rack), node(MachineRole::Rented), relay(1), relay(2)];
        let store = Unpublished::default();
        let allowed = |weights| peers.map(|peer| store.may_send(weights, peer));

        store.set_own(["own".to_owned()].into());
        assert_eq!([allowed("own"), allowed("public")], [[true, false, false, false], [true; 4]]);

        store.learn(1, ["own", "copied"].map(str::to_owned).into());
        assert_eq!([allowed("own"), allowed("copied")], [[true, false, true, false]; 2]);
    }
}
