//! Finds wrong clocks: this coordinator's by its jump, and the nodes' by their reports.

use pomona_admin::coordinators::CoordinatorStatus;
use pomona_admin::status::{NodeStatus, WrongClock};
use pomona_clocks::{TOLERANCE, jump, setback, wall_ms};

/// An older report may be from before a sleep, which its age does not count.
const MAX_REPORT_AGE_MS: u64 = 10_000;

pub(super) fn wrong(coordinators: &[CoordinatorStatus], nodes: &[NodeStatus]) -> Vec<WrongClock> {
    let own = coordinators.iter().find(|one| one.this);
    // A setback stays suspect after its hold, for as long as the other machines stay away.
    let setback = setback().filter(|jump| jump.left_s > 0 || is_cut_off(coordinators, nodes));
    let jumped = jump().or(setback).map(|jump| WrongClock::Jumped {
        name: own.map_or_else(|| "this coordinator".to_owned(), |own| own.name.clone()),
        by_s: jump.by_s,
        left_s: jump.left_s,
    });
    let now_ms = wall_ms();
    let differing = nodes.iter().filter_map(|node| {
        Some(WrongClock::Differs {
            by_s: excess_s(node.report.as_ref()?.wall_ms, node.report_age_ms?, now_ms)?,
            node: node.id,
            name: node.name.clone(),
        })
    });
    jumped.into_iter().chain(differing).collect()
}

/// Whether a node is missing, and no other machine is connected. A single connected node is taken for this machine's.
fn is_cut_off(coordinators: &[CoordinatorStatus], nodes: &[NodeStatus]) -> bool {
    let connected = nodes.iter().filter(|node| node.connected).count();
    connected <= 1 && connected < nodes.len() && coordinators.iter().all(|one| one.this || !one.connected)
}

/// How far the clock of a report is ahead, if that is beyond the tolerance.
fn excess_s(reported_ms: u64, age_ms: u64, now_ms: u64) -> Option<i64> {
    let ahead_s = (reported_ms.saturating_add(age_ms) / 1000) as i64 - (now_ms / 1000) as i64;
    (age_ms <= MAX_REPORT_AGE_MS && ahead_s.unsigned_abs() > TOLERANCE.as_secs()).then_some(ahead_s)
}

#[cfg(test)]
mod tests {
    use pomona_common::{MachineRole, NodeId};

    use super::*;

    #[test]
    fn only_a_machine_that_has_lost_all_others_is_cut_off() {
        let node = |&connected: &bool| NodeStatus {
            connected,
            ..NodeStatus::without_session(NodeId::from_bits(1), "mini".into(), MachineRole::Rack)
        };
        let nodes = |connected: &[bool]| connected.iter().map(node).collect::<Vec<_>>();
        let peer = CoordinatorStatus { connected: true, ..CoordinatorStatus::default() };

        assert!(is_cut_off(&[], &nodes(&[true, false])));
        assert!(!is_cut_off(&[], &nodes(&[true])) && !is_cut_off(&[], &nodes(&[true, true, false])));
        assert!(!is_cut_off(&[peer], &nodes(&[true, false])));
    }

    #[test]
    fn clocks_may_differ_by_fifteen_minutes() {
        let now_ms = 1_800_000_000_000;
        assert_eq!(excess_s(now_ms - 902_000, 2_000, now_ms), None);
        assert_eq!(excess_s(now_ms + 900_000, 0, now_ms), None);
        assert_eq!(excess_s(now_ms - 903_000, 2_000, now_ms), Some(-901));
        assert_eq!(excess_s(now_ms + 901_000, 0, now_ms), Some(901));
        assert_eq!(excess_s(0, 60_000, now_ms), None, "an old report");
        assert!(excess_s(u64::MAX, 1, now_ms).is_some());
    }
}
