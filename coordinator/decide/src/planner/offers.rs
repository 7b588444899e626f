//! Finds the weights that connected nodes store, and how far these nodes would send them.

use std::collections::BTreeMap;

use crate::planner::inventory::{Inventory, NodeInventory};
use crate::planner::unpublished::is_unpublished;
use crate::state::ClusterState;

/// The offers by the digest of the weights.
pub(super) type Offers<'a> = BTreeMap<&'a str, Offer>;

/// What the best holder of some weights would do.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Offer {
    /// Whether its owner lets others copy them.
    pub(super) is_shared: bool,
    pub(super) is_unpublished: bool,
    reaches_lan: bool,
    reaches_all: bool,
    is_on_hub: bool,
}

impl Offer {
    /// Whether an automatic copy to this node would have a source now, see [`crate::copy_sources`].
    pub(super) fn reaches(self, receiver: &NodeInventory) -> bool {
        self.reaches_all || (self.reaches_lan && !receiver.is_far) || (self.is_on_hub && receiver.uses_hub)
    }
}

pub(super) fn offers<'a>(state: &ClusterState, inventory: &'a Inventory) -> Offers<'a> {
    let mut offers = Offers::new();
    for (id, node) in inventory.iter().filter(|(_, node)| node.serves) {
        let spares_battery = state.nodes.get(id).is_some_and(|record| node.spares_battery(record.role));

        // The weights of an external server, such as Ollama, are never copied to other nodes.
        for model in node.stored.iter().filter(|model| !model.digests.is_adopted()) {
            let offer = offers.entry(&model.digests.weights).or_default();
            offer.is_unpublished =
                offer.is_unpublished || is_unpublished(state, inventory, &model.digests.weights);
            if node.audience.is_team() {
                offer.is_shared = true;
                offer.reaches_lan |= !node.is_far;
                offer.reaches_all |= !spares_battery;
                offer.is_on_hub |= node.hub_models.contains(&model.name);
            }
        }
    }
    offers
}
