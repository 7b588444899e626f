//! The decisions of an update, as pure functions.

use pomona_admin::coordinators::CoordinatorStatus;
use pomona_admin::status::Status;
use pomona_coordinator::LogPosition;
use pomona_decide::Availability;

/// The coordinator's Raft log before the new version started, and after it failed.
#[derive(Debug, Clone, Copy)]
pub(super) struct Logs {
    /// Also true on a machine without a log.
    pub(super) same_bytes: bool,
    /// `None` if unreadable.
    pub(super) saved: Option<LogPosition>,
    pub(super) present: Option<LogPosition>,
}

/// A coordinator that forgets a vote or an entry can elect two leaders, or lose a committed change.
pub(super) fn may_roll_back(logs: Logs) -> bool {
    logs.same_bytes || (logs.saved.is_some() && logs.saved == logs.present)
}

/// The voters that are down, if the cluster would lose its majority without this machine's coordinator.
/// One or two voters never survive a restart, so they pause instead.
pub(super) fn missing_for_majority(coordinators: &[CoordinatorStatus]) -> Option<Vec<u64>> {
    let voters: Vec<&CoordinatorStatus> = coordinators.iter().filter(|one| one.votes).collect();
    let remaining = voters.iter().filter(|one| one.takes_part() && !one.this).count();
    let is_needed = voters.len() >= 3 && voters.iter().any(|one| one.this) && remaining <= voters.len() / 2;
    let down = voters.iter().filter(|one| !one.takes_part() && !one.this);
    is_needed.then(|| down.map(|one| one.number).collect())
}

/// The availability of the node that is to be drained, or why it is not drained.
pub(super) fn may_drain(status: Option<&Status>, node: &str) -> Result<Availability, &'static str> {
    let status = status.filter(|status| status.raft.leader.is_some());
    let status = status.ok_or("no coordinator can move its work")?;
    let own = status.nodes.iter().find(|one| one.id.to_string() == node && one.connected);
    let own = own.ok_or("its node is not connected")?;
    if own.availability.is_draining() {
        return Err("it is drained already, and stays so");
    }
    let mut others = status.nodes.iter().filter(|one| one.id != own.id);
    // A rented machine does not see the others.
    if status.restricted || others.any(|one| one.connected && one.approved && !one.availability.is_draining())
    {
        return Ok(own.availability);
    }
    Err("no other machine can take over")
}

/// A package that cannot name its stored version counts as older.
pub(super) fn is_downgrade(installed: Option<u8>, staged: Option<u8>) -> bool {
    staged < installed
}

/// Judges by the file's name. A renamed archive is judged by whether its programs run.
pub(super) fn is_for_another_platform(name: &str, own: &str) -> bool {
    let platforms = ["macos-aarch64", "linux-x86_64", "linux-aarch64"];
    name != own && platforms.iter().any(|platform| name == format!("pomona-{platform}.tar.gz"))
}

#[cfg(test)]
mod tests {
    use pomona_admin::status::NodeStatus;
    use pomona_common::NodeId;

    use super::*;
    use crate::inspect::status::fixtures;

    #[test]
    fn state_is_rolled_back_only_before_a_vote_or_an_entry() {
        let at = |term, voted_for, index| {
            Some(LogPosition { vote: Some((term, Some(voted_for))), last: Some((4, index)) })
        };
        for (same_bytes, saved, present, expected) in [
            (false, at(4, 1, 9), at(4, 1, 9), true),
            (false, at(4, 1, 9), at(5, 1, 9), false),
            (false, at(4, 1, 9), at(4, 2, 9), false),
            (false, at(4, 1, 9), at(4, 1, 10), false),
            (false, at(4, 1, 9), None, false),
            (false, None, at(4, 1, 9), false),
            (false, None, None, false),
            (true, None, None, true),
        ] {
            let logs = Logs { same_bytes, saved, present };
            assert_eq!(may_roll_back(logs), expected, "{logs:?}");
        }
    }

    #[test]
    fn a_cluster_of_three_or_five_keeps_its_majority() {
        // `t`: this voter, `l`: this learner, `u`: a voter that is up, `d`: one that is down.
        for (cluster, expected) in [
            ("t", None),
            ("td", None),
            ("tuu", None),
            ("tud", Some(vec![3])),
            ("tus", Some(vec![3])),
            ("luud", None),
            ("tuuud", None),
            ("tuudd", Some(vec![4, 5])),
        ] {
            let coordinator = |(number, kind): (u64, char)| CoordinatorStatus {
                number,
                votes: kind != 'l',
                connected: kind != 'd',
                stopped: (kind == 's').then(String::new),
                this: matches!(kind, 't' | 'l'),
                ..CoordinatorStatus::default()
            };
            let coordinators: Vec<_> = (1..).zip(cluster.chars()).map(coordinator).collect();
            assert_eq!(missing_for_majority(&coordinators), expected, "{cluster}");
        }
    }

    #[test]
    fn a_node_is_drained_only_if_another_can_take_over() {
        let node = |bits, connected, availability| NodeStatus {
            id: NodeId::from_bits(bits),
            connected,
            approved: true,
            availability,
            ..fixtures::node("mini", &[])
        };
        let own = NodeId::from_bits(1).to_string();
        let (open, cordoned) = (Availability::Open, Availability::Cordoned);
        let draining = Availability::Draining { until_s: 5 };
        for (availability, other, restricted, expected) in [
            (open, node(2, true, open), false, Some(open)),
            (cordoned, node(2, true, open), false, Some(cordoned)),
            (draining, node(2, true, open), false, None),
            (open, node(2, false, open), false, None),
            (open, node(2, true, draining), false, None),
            (open, node(2, false, open), true, Some(open)),
        ] {
            let mut status =
                Status { nodes: vec![node(1, true, availability), other], restricted, ..Status::default() };
            assert!(may_drain(Some(&status), &own).is_err(), "no leader");
            status.raft.leader = Some(1);
            assert_eq!(may_drain(Some(&status), &own).ok(), expected);
        }
        assert!(may_drain(None, &own).is_err());
    }

    #[test]
    fn a_release_that_reads_less_is_a_downgrade() {
        assert!(is_downgrade(Some(18), Some(17)) && is_downgrade(Some(18), None));
        assert!(!is_downgrade(Some(14), Some(18)));
        assert!(!is_downgrade(Some(18), Some(18)));
        assert!(!is_downgrade(None, Some(12)));
    }
}
