//! Nodes of the cluster that were seen on the LAN and serve weights there. A remote coordinator sees them behind one
//! address, and cannot tell that they are near. Entries are hints: a node has to prove its membership when it answers,
//! and what it sends is checked.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use pomona_common::NodeId;
use tokio::sync::watch;

/// Nodes that are remembered, the latest ones.
const MAX_NODES: usize = 64;
/// Addresses of one node that are remembered, the latest ones.
const MAX_ADDRESSES_PER_NODE: usize = 4;
/// Addresses that are asked for a model.
const MAX_FETCH_ADDRESSES: usize = 16;

/// See the module's documentation. Clones share it.
#[derive(Debug, Clone)]
pub(crate) struct Neighbours {
    own: NodeId,
    /// Nodes of the cluster, as coordinators say.
    members: watch::Receiver<Arc<BTreeSet<NodeId>>>,
    seen: Arc<Mutex<BTreeMap<NodeId, VecDeque<SocketAddr>>>>,
}

impl Neighbours {
    pub(crate) fn new(own: NodeId, members: watch::Receiver<Arc<BTreeSet<NodeId>>>) -> Self {
        Self { own, members, seen: Arc::default() }
    }

    /// Records an unverified announcement of a node.
    pub(crate) fn hint(&self, node: NodeId, address: SocketAddr) {
        let mut seen = self.seen.lock();
        let is_full = |seen: &BTreeMap<NodeId, _>| seen.len() >= MAX_NODES && !seen.contains_key(&node);
        if is_full(&seen) {
            // Nodes outside the cluster make room.
            let members = self.members.borrow();
            seen.retain(|node, _| members.contains(node));
        }
        if node == self.own || is_full(&seen) {
            return;
        }
        if !seen.contains_key(&node) {
            tracing::debug!(%node, %address, "a node was seen on the LAN");
        }
        let addresses = seen.entry(node).or_default();
        addresses.retain(|known| *known != address);
        addresses.push_front(address);
        addresses.truncate(MAX_ADDRESSES_PER_NODE);
    }

    /// LAN addresses of one node.
    pub(crate) fn addresses_of(&self, node: NodeId) -> Vec<SocketAddr> {
        self.seen.lock().get(&node).into_iter().flatten().copied().collect()
    }

    /// LAN addresses of the cluster's nodes, the latest of each first.
    pub(crate) fn addresses(&self) -> Vec<SocketAddr> {
        let seen = self.seen.lock();
        let members = self.members.borrow();
        let nodes = seen.iter().filter(|(node, _)| members.contains(node));
        let addresses = nodes.flat_map(|(_, addresses)| addresses.iter().enumerate());
        let mut addresses: Vec<(usize, SocketAddr)> = addresses.map(|(rank, at)| (rank, *at)).collect();
        addresses.sort_by_key(|(rank, _)| *rank);
        addresses.into_iter().take(MAX_FETCH_ADDRESSES).map(|(_, address)| address).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(n: u64) -> SocketAddr {
        (std::net::Ipv4Addr::from(0x0a00_0000 + n as u32), 7713).into()
    }

    #[test]
    fn members_persist_and_unknown_peers_cannot_evict_them() {
        let ids = |n: std::ops::Range<u128>| n.map(NodeId::from_bits).collect::<BTreeSet<_>>();
        let (_members, reader) = watch::channel(Arc::new(ids(1..4)));
        let neighbours = Neighbours::new(NodeId::from_bits(1), reader);
        neighbours.hint(NodeId::from_bits(2), at(2));
        for n in 0..10_000 {
            neighbours.hint(NodeId::from_bits(u128::from(n) + 100), at(n + 100));
        }
        neighbours.hint(NodeId::from_bits(1), at(1));
        neighbours.hint(NodeId::from_bits(3), at(3));
        for n in [20, 21, 22, 23, 24] {
            neighbours.hint(NodeId::from_bits(2), at(n));
        }
        // The latest of each first, four of one at most, and not this node itself.
        assert_eq!(neighbours.addresses(), [24, 3, 23, 22, 21].map(at));
        assert!(neighbours.seen.lock().len() <= MAX_NODES);
    }
}
