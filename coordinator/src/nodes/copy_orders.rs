//! The copies that each node is to fetch outside the plan: last copies, and next versions of models. Both are cached,
//! because every session asks after each message.

use std::time::{Duration, Instant};

use parking_lot::Mutex;
use pomona_common::{ModelName, NodeId};
use pomona_decide::updates::VersionCopy;
use pomona_decide::{ClusterState, Inventory, LastCopy, last_copies};

use crate::nodes::model_updates::with_updates;

/// Time for which the orders are reused.
const ORDERS_TTL: Duration = Duration::from_millis(500);
/// Last copies ordered from one node at a time, well within its queue of orders. The others follow.
const MAX_ORDERS_PER_NODE: usize = 16;

#[derive(Debug, Default)]
pub(crate) struct LastCopyOrders(Mutex<Option<(Instant, Vec<LastCopy>)>>);

impl LastCopyOrders {
    pub(crate) fn of(
        &self,
        node: NodeId,
        state: &ClusterState,
        inventory: impl FnOnce() -> Inventory,
    ) -> Vec<ModelName> {
        if state.leases.of_nodes.is_empty() && state.placement.availability.is_empty() {
            return Vec::new();
        }
        let mut cached = self.0.lock();
        cached.take_if(|(at, _)| at.elapsed() >= ORDERS_TTL);
        let (_, copies) = cached.get_or_insert_with(|| {
            let copies = last_copies(state, &inventory(), pomona_clocks::wall_s());
            (Instant::now(), copies)
        });
        let own = copies.iter().filter(|copy| copy.destinations.contains(&node));
        own.map(|copy| copy.model.clone()).take(MAX_ORDERS_PER_NODE).collect()
    }
}

#[derive(Debug, Default)]
pub(crate) struct VersionOrders(Mutex<Option<(Instant, Vec<VersionCopy>)>>);

impl VersionOrders {
    pub(crate) fn of(
        &self,
        node: NodeId,
        state: &ClusterState,
        inventory: impl FnOnce() -> Inventory,
    ) -> Vec<VersionCopy> {
        let mut cached = self.0.lock();
        cached.take_if(|(at, _)| at.elapsed() >= ORDERS_TTL);
        let (_, copies) = cached.get_or_insert_with(|| {
            let copies = with_updates(state, &inventory(), |updates| updates.copies());
            (Instant::now(), copies)
        });
        copies.iter().filter(|copy| copy.node == node).cloned().collect()
    }
}
