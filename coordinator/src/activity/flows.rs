//! The answers that run now, by the endpoint that was called and the node that generates them. Soft state, for the page.
//!
//! Each coordinator counts the answers that it dispatches. The rest of a node's report came from its own endpoint.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use pomona_admin::overview::Flow;
use pomona_common::machine::report::REPORT_LAG;
use pomona_common::{Class, NodeId};
use serde::{Deserialize, Serialize};

/// The page gets the busiest ones.
const MAX_FLOWS: usize = 1024;

/// The node whose endpoint was called, if any, the generating node, and the class.
pub(crate) type FlowKey = (Option<NodeId>, NodeId, Class);

/// The answers of one flow that a coordinator has dispatched.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Dispatched {
    key: FlowKey,
    running: u32,
    /// Most that ran at once within [`REPORT_LAG`].
    peak: u32,
}

/// The counts of this coordinator. Clones share them.
#[derive(Debug, Clone, Default)]
pub(crate) struct Flows(Arc<Mutex<BTreeMap<FlowKey, Count>>>);

#[derive(Debug, Default)]
struct Count {
    running: u32,
    /// When `running` last fell below each level.
    fell: BTreeMap<u32, Instant>,
}

impl Count {
    fn end(&mut self, now: Instant) {
        self.fell.insert(self.running, now);
        self.running -= 1;
    }

    fn peak(&self, now: Instant) -> u32 {
        let mut levels = self.fell.iter().rev();
        let recent = levels.find(|(_, at)| now.duration_since(**at) < REPORT_LAG);
        recent.map_or(0, |(level, _)| *level).max(self.running)
    }
}

/// Counts an answer until it is dropped.
pub(crate) struct FlowGuard {
    flows: Flows,
    key: FlowKey,
}

impl Drop for FlowGuard {
    fn drop(&mut self) {
        if let Some(count) = self.flows.0.lock().get_mut(&self.key) {
            count.end(Instant::now());
        }
    }
}

impl Flows {
    pub(crate) fn begin(&self, key: FlowKey) -> FlowGuard {
        let mut counts = self.0.lock();
        if !counts.contains_key(&key) {
            let now = Instant::now();
            counts.retain(|_, count| count.peak(now) > 0);
        }
        counts.entry(key).or_default().running += 1;
        FlowGuard { flows: self.clone(), key }
    }

    pub(crate) fn dispatched(&self) -> Vec<Dispatched> {
        let (counts, now) = (self.0.lock(), Instant::now());
        let all = counts.iter().map(|(key, count)| Dispatched {
            key: *key,
            running: count.running,
            peak: count.peak(now),
        });
        all.filter(|flow| flow.peak > 0).collect()
    }
}

/// Sums up the counts of all coordinators. Answers that nodes have `reported` beyond those are local.
pub(crate) fn merge(dispatched: &[Dispatched], mut reported: BTreeMap<(NodeId, Class), u32>) -> Vec<Flow> {
    let mut sums: BTreeMap<FlowKey, u32> = BTreeMap::new();
    for flow in dispatched {
        let (_, to, class) = flow.key;
        *sums.entry(flow.key).or_default() += flow.running;
        if let Some(rest) = reported.get_mut(&(to, class)) {
            *rest = rest.saturating_sub(flow.peak);
        }
    }
    for ((node, class), local) in reported {
        let sum = sums.entry((Some(node), node, class)).or_default();
        *sum = sum.saturating_add(local);
    }
    let running = sums.into_iter().filter(|(_, requests)| *requests > 0);
    let mut flows: Vec<_> =
        running.map(|((from, to, class), requests)| Flow { from, to, class, requests }).collect();
    flows.sort_by_key(|flow| Reverse(flow.requests));
    flows.truncate(MAX_FLOWS);
    flows
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const LAPTOP: NodeId = NodeId::from_bits(1);
    const MINI: NodeId = NodeId::from_bits(2);
    const CLASS: Class = Class::Interactive;

    fn shown(dispatched: &[Dispatched], at_mini: u32) -> Vec<(Option<NodeId>, u32)> {
        let flows = merge(dispatched, [((MINI, CLASS), at_mini)].into());
        flows.iter().map(|flow| (flow.from, flow.requests)).collect()
    }

    #[test]
    fn answers_that_no_coordinator_dispatched_are_local() {
        let (first, second) = (Flows::default(), Flows::default());
        let _running = [
            first.begin((None, MINI, CLASS)),
            second.begin((None, MINI, CLASS)),
            second.begin((Some(LAPTOP), MINI, CLASS)),
        ];
        let dispatched = [first.dispatched(), second.dispatched()].concat();
        assert_eq!(shown(&dispatched, 6), [(Some(MINI), 3), (None, 2), (Some(LAPTOP), 1)]);
        assert_eq!(shown(&dispatched, 0), [(None, 2), (Some(LAPTOP), 1)]);
    }

    #[test]
    fn a_dropped_guard_ends_its_flow() {
        let flows = Flows::default();
        drop(flows.begin((None, MINI, CLASS)));
        assert!(shown(&flows.dispatched(), 0).is_empty());
    }

    #[test]
    fn an_ended_answer_in_a_late_report_is_not_taken_for_a_local_one() {
        let (began, second) = (Instant::now(), Duration::from_secs(1));
        let mut count = Count { running: 2, ..Count::default() };
        count.end(began);
        count.end(began + second);
        let peaks = [second, REPORT_LAG, REPORT_LAG + second].map(|later| count.peak(began + later));
        assert_eq!(peaks, [2, 1, 0]);
        let ended = Dispatched { key: (None, MINI, CLASS), running: 0, peak: 2 };
        assert_eq!(shown(&[ended], 3), [(Some(MINI), 1)]);
    }
}
