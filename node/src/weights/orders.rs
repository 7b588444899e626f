//! The open orders to fetch models, merged from all coordinators. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::ops::Bound;

use pomona_common::{ModelName, ModelRecord};

/// Coordinators that may relay a model; the last one that offered comes first.
const MAX_RELAYING_COORDINATORS: usize = 5;

/// A model to fetch, with its sources.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct FetchOrder {
    pub(crate) record: ModelRecord,
    /// Nodes that have it.
    pub(crate) nodes: Vec<SocketAddr>,
    /// Coordinators that relay it. An order without any source cancels the fetch.
    pub(crate) coordinators: Vec<SocketAddr>,
}

impl FetchOrder {
    pub(super) fn is_cancellation(&self) -> bool {
        self.nodes.is_empty() && self.coordinators.is_empty()
    }

    /// Whether this order makes a running fetch useless. Other sources of the same version do not.
    pub(super) fn ends(&self, running: &ModelRecord) -> bool {
        self.record.name == running.name && (self.is_cancellation() || self.record.digests != running.digests)
    }
}

#[derive(Debug, Default)]
pub(super) struct Orders {
    open: BTreeMap<ModelName, FetchOrder>,
    last: Option<ModelName>,
}

impl Orders {
    pub(super) fn add(&mut self, order: FetchOrder) {
        let name = order.record.name.clone();
        // The sources of another version are of no use.
        self.open.retain(|_, before| !order.ends(&before.record));

        // An order names either nodes or coordinators, so orders are merged.
        let open = self.open.entry(name).or_insert_with(|| order.clone());
        open.record = order.record;
        if !order.nodes.is_empty() {
            open.nodes = order.nodes;
        }
        for coordinator in order.coordinators {
            if !open.coordinators.contains(&coordinator) {
                open.coordinators.insert(0, coordinator);
                open.coordinators.truncate(MAX_RELAYING_COORDINATORS);
            }
        }
    }

    pub(super) fn has(&self, model: &ModelName) -> bool {
        self.open.contains_key(model)
    }

    pub(super) fn remove(&mut self, model: &ModelName) {
        self.open.remove(model);
    }

    /// Takes orders round robin, so that a model that keeps failing blocks no other.
    pub(super) fn next(&mut self, paused: &BTreeSet<ModelName>) -> Option<FetchOrder> {
        let after = self.last.as_ref().map_or(Bound::Unbounded, Bound::Excluded);
        let mut in_turn = self.open.range::<ModelName, _>((after, Bound::Unbounded)).chain(&self.open);
        let (name, order) = in_turn.find(|(name, _)| !paused.contains(*name))?;

        self.last = Some(name.clone());
        Some(order.clone())
    }
}

#[cfg(test)]
mod tests {
    use pomona_common::ModelDigests;

    use super::*;

    fn order(name: &str, weights: &str, ports: &[u16]) -> FetchOrder {
        let record = ModelRecord {
            name: name.parse().unwrap(),
            digests: ModelDigests { weights: weights.into(), ..ModelDigests::default() },
            weight_bytes: 1,
            dequantized_bytes: 0,
            kv_bytes_per_token: 0,
            context: 0,
            created_s: 0,
        };
        let nodes = ports.iter().map(|port| SocketAddr::from(([127, 0, 0, 1], *port))).collect();
        FetchOrder { record, nodes, coordinators: Vec::new() }
    }

    #[test]
    fn an_order_that_stays_open_lets_the_others_run() {
        let mut orders = Orders::default();
        ["a", "b", "c"].into_iter().for_each(|name| orders.add(order(name, "w", &[1])));

        let tried: Vec<_> =
            (0..4).map(|_| orders.next(&BTreeSet::new()).unwrap().record.name.to_string()).collect();
        assert_eq!(tried, ["a", "b", "c", "a"]);

        orders.remove(&"a".parse().unwrap());
        assert_eq!(orders.next(&BTreeSet::new()).unwrap().record.name.as_str(), "b", "the last one is done");

        let paused = BTreeSet::from(["c".parse().unwrap()]);
        assert_eq!(orders.next(&paused).unwrap().record.name.as_str(), "b", "the next one is paused");
    }

    #[test]
    fn only_a_cancellation_or_another_version_ends_a_running_fetch() {
        let running = order("a", "w", &[1]).record;
        assert!(order("a", "w", &[]).ends(&running));
        assert!(order("a", "new", &[1]).ends(&running));

        assert!(!order("a", "w", &[2, 3]).ends(&running), "other sources");
        assert!(!order("b", "w", &[]).ends(&running), "another model");
    }
}
