//! Problems under which a revoked key may still work somewhere: a machine does not have the leader's state.

use super::Item;
use super::Severity::{Bad, Warn};
use crate::coordinators::{CoordinatorStatus, has_quorum};
use crate::status::Status;

/// A leader that was just restored is behind its nodes until its epoch begins.
pub const QUIET_BEHIND_S: u64 = 10;

fn label(coordinator: &CoordinatorStatus) -> String {
    format!("coordinator {} ({})", coordinator.number, coordinator.name)
}

/// The coordinators whose catch-up lasts.
pub fn waiting_coordinators(coordinators: &[CoordinatorStatus]) -> Vec<Item> {
    let has_quorum = has_quorum(coordinators);
    let current = coordinators.iter().filter(|one| one.takes_part()).max_by_key(|one| (one.leads, one.votes));

    let item = |waiting: &CoordinatorStatus| {
        let effect = if has_quorum { "" } else { ", so nothing can be changed" };
        let problem = format!(
            "{} runs on restored or copied files, and waits for the other coordinators: it may admit revoked keys, and \
             does not vote{effect}",
            label(waiting)
        );

        let mut remedy =
            format!("start those that `pomona coordinator list` on {} shows as unreachable", waiting.name);
        if !has_quorum {
            let survivor = &current.unwrap_or(waiting).name;
            remedy += &format!(
                ". If they are lost for good, run `pomona down` and `pomona coordinator recover` on {survivor}, and start \
                 it again"
            );
        }
        Item::new(if has_quorum && !waiting.this { Warn } else { Bad }, problem, remedy)
    };
    coordinators.iter().filter(|one| one.waits).map(item).collect()
}

/// The coordinators whose replicas differ from that of the one that answered.
pub fn differing_replicas(coordinators: &[CoordinatorStatus]) -> Vec<Item> {
    let own = coordinators.iter().find(|one| one.this).map_or("this one".to_owned(), label);

    let item = |other: &CoordinatorStatus| {
        Item::new(
            Bad,
            format!(
                "{} has other {} than {own} at the same log index, so one of them lacks changes, such as revocations",
                label(other),
                other.differs_in.join(", ")
            ),
            "`pomona key list`, `pomona operator list`, `pomona token list` and `pomona nodes` on their machines show \
             which is right. Run `pomona down` on every coordinator's machine, and `pomona coordinator recover` on the right \
             one. Start it again, and repeat the changes that it lacks; `pomona coordinator add` brings new ones",
        )
    };
    coordinators.iter().filter(|one| !one.differs_in.is_empty()).map(item).collect()
}

/// The refusal of the coordinator that answered, whose other problems follow from it.
pub fn own_duplicate(coordinators: &[CoordinatorStatus]) -> Option<Item> {
    let words = coordinators.iter().find_map(|one| one.duplicate.as_ref())?;

    Some(Item::new(
        Bad,
        format!("the others refuse this coordinator as a duplicate, so it refuses all requests ({words})"),
        "`pomona uninstall` retires this machine. To keep it as a node, run `pomona token create` on a coordinator that \
         works, and here the line that it prints, with --replace. To keep this coordinator, retire the other machine \
         instead, and restart this one",
    ))
}

/// The nodes that have ignored the leader's keys for at least so many seconds.
pub fn nodes_ahead(status: &Status, at_least_s: u64) -> Option<Item> {
    let lasting = status.nodes_ahead.iter().filter(|node| node.for_s >= at_least_s);
    let names: Vec<&str> = lasting.map(|node| node.name.as_str()).collect();
    let own = status.coordinators.iter().find(|one| one.this).filter(|_| !names.is_empty())?;

    Some(Item::new(
        Bad,
        format!(
            "{} is behind {}, as after a copy of its Mac or a rollback of its disk: keys that it revokes still work there",
            label(own),
            names.join(", ")
        ),
        format!(
            "if a copy of {name} runs or can start, keep only one of the two, and run `pomona uninstall` on the other. To \
             keep {name}, run `pomona down` on every coordinator's machine, and `pomona coordinator recover` on {name}, and \
             start it again. Either way, repeat the revocations that the kept one lacks",
            name = own.name
        ),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::attention::cluster;
    use crate::status::{NodeAhead, RaftStatus};

    /// The leader's view of so many voters, which are all connected.
    fn voters(count: u64) -> Status {
        let voter = |number| CoordinatorStatus {
            number,
            name: format!("mini-{number}"),
            votes: true,
            connected: true,
            this: number == 1,
            leads: number == 1,
            ..CoordinatorStatus::default()
        };
        let raft = RaftStatus { number: 1, leader: Some(1), member: true, ..RaftStatus::default() };
        Status { raft, coordinators: (1..=count).map(voter).collect(), ..Status::default() }
    }

    #[test]
    fn a_waiting_voter_is_a_failure_only_for_itself_or_without_a_quorum() {
        for (count, waiting, severity, survivor) in
            [(3, 1, Bad, Some("mini-1")), (3, 0, Bad, Some("mini-2")), (5, 1, Warn, None), (5, 0, Bad, None)]
        {
            let mut listed = voters(count).coordinators;
            assert_eq!(waiting_coordinators(&listed), []);

            (listed[waiting].waits, listed[2].connected) = (true, false);
            let item = waiting_coordinators(&listed).remove(0);
            let advised = item.remedy.split_once("recover` on ").map(|(_, rest)| &rest[..6]);
            assert_eq!((item.severity, advised), (severity, survivor), "{item:?}");
        }
    }

    #[test]
    fn a_difference_names_both_machines() {
        let mut status = voters(3);
        assert_eq!(cluster::coordinators(&status), []);

        status.coordinators[2].differs_in = vec!["API keys".into()];
        let [item] = &cluster::coordinators(&status)[..] else { panic!("not one problem") };
        assert_eq!(item.severity, Bad);
        assert!(
            item.problem.starts_with("coordinator 3 (mini-3) has other API keys than coordinator 1 (mini-1)")
        );
    }

    #[test]
    fn a_duplicate_is_not_told_to_start_the_others() {
        let mut status = voters(3);
        status.coordinators.iter_mut().for_each(|one| one.connected = one.this);
        status.coordinators[0].duplicate = Some("coordinator 1 runs at 192.0.2.7:7712 already".into());

        let [item] = &cluster::coordinators(&status)[..] else { panic!("not one problem") };
        assert!(item.problem.contains("192.0.2.7"), "{item:?}");
    }

    #[test]
    fn a_leader_behind_a_node_is_a_problem_after_ten_seconds() {
        let mut status = voters(1);
        status.nodes_ahead = vec![NodeAhead { name: "studio".into(), for_s: 9 }];
        assert_eq!(cluster::coordinators(&status), []);
        assert!(nodes_ahead(&status, 0).is_some());

        status.nodes_ahead[0].for_s = 10;
        assert!(cluster::coordinators(&status)[0].problem.contains("is behind studio"));
    }
}
