use std::sync::Arc;

use pomona_common::machine::report::NodeReport;
use pomona_common::policy::gate::{Gate, Stage};
use pomona_common::policy::key::{KeyHash, KeyRecord};
use pomona_common::protocol::illness::Symptom;
use pomona_common::protocol::selftest_problem::{SelftestEffect, SelftestProblem};
use pomona_common::{KeyId, MachineRole, NodeId};
use pomona_decide::{Availability, ClusterState, Lease, Presence};
use serde_json::json;

use super::Severity::{Bad, Warn};
use super::*;
use crate::coordinators::CoordinatorStatus;
use crate::node_state::Stalled;
use crate::readiness::UnavailableModel;
use crate::status::{NodeStatus, RaftStatus};

const NOW_S: u64 = 1_000_000;
const MINI: NodeId = NodeId::from_bits(1);

/// A connected node that is planned to hold `coder`.
fn node(id: NodeId, name: &str) -> NodeStatus {
    let target = json!({ "generation": 1, "models": { "coder": "" } });
    NodeStatus {
        connected: true,
        version: Some("0.4.0".into()),
        report: Some(Arc::default()),
        target: Some(serde_json::from_value(target).unwrap()),
        disk_free_bytes: Some(10 << 30),
        ..NodeStatus::without_session(id, name.into(), MachineRole::Rack)
    }
}

fn healthy() -> Status {
    let coordinator = |number| CoordinatorStatus {
        number,
        name: format!("studio-{number}"),
        votes: true,
        connected: true,
        this: number == 1,
        stored_version: Some(19),
        ..CoordinatorStatus::default()
    };
    Status {
        version: "0.4.0".into(),
        raft: RaftStatus { leader: Some(1), ..RaftStatus::default() },
        coordinators: [1, 2, 3].map(coordinator).into(),
        nodes: vec![node(MINI, "mini")],
        ..Status::default()
    }
}

fn facts(status: &Status) -> Facts<'_> {
    Facts {
        status,
        tickets: &[],
        certificate_expires_s: None,
        denial: None,
        filling_storage: &[],
        endings: &[],
        now_s: NOW_S,
    }
}

fn items_after(change: impl FnOnce(&mut Status)) -> Vec<Item> {
    let mut status = healthy();
    change(&mut status);
    about(Topic::Other, Attention::of(facts(&status)).items).collect()
}

fn items_of_node(change: impl FnOnce(&mut NodeStatus)) -> Vec<Item> {
    items_after(|status| change(&mut status.nodes[0]))
}

fn severities(items: &[Item]) -> Vec<Severity> {
    items.iter().map(|item| item.severity).collect()
}

#[test]
fn sleeping_laptops_drains_and_a_fresh_cluster_need_no_attention() {
    assert_eq!(items_after(|_| ()), []);
    assert_eq!(items_of_node(|node| node.presence = Presence::Away), []);
    assert_eq!(items_of_node(|node| node.availability = Availability::Cordoned), []);
    assert_eq!(items_after(|status| status.not_ready.push("no model is loaded yet".into())), []);
}

#[test]
fn a_lost_node_is_bad_unless_it_was_drained() {
    let expected =
        Item::new(Bad, "mini is lost: it is not connected to this coordinator", "run `pomona doctor` there");
    assert_eq!(items_of_node(|node| node.presence = Presence::Lost), [expected.on(MINI)]);
    let drained = items_of_node(|node| {
        node.presence = Presence::Lost;
        node.availability = Availability::Draining { until_s: 1 };
    });
    assert_eq!(severities(&drained), [Warn]);
}

#[test]
fn an_unwell_or_slow_node_needs_attention() {
    for (symptom, problem) in [
        (Symptom::Silent { kill_in_s: 30 }, "mini is unwell: its engine does not respond"),
        (Symptom::Failing, "mini is degraded: its engine fails its steps, so it is asked last"),
        (Symptom::Slow { percent: 12 }, "mini is slow: its engine runs at 12 % of its usual speed"),
    ] {
        let items = items_of_node(|node| {
            node.report = Some(NodeReport::default().into());
            node.illness = Some(symptom);
        });
        assert_eq!(items.iter().map(|item| item.problem.as_str()).collect::<Vec<_>>(), [problem]);
    }
}

#[test]
fn every_self_test_that_has_not_passed_needs_attention() {
    for (effect, severity, words) in [
        (SelftestEffect::BarsAllModels, Bad, "loads no model:"),
        (SelftestEffect::BarsSomeModels, Bad, "that uses this block"),
        (SelftestEffect::Ignored, Bad, "engine.ignore_selftest"),
        (SelftestEffect::Unclear, Warn, "still answers"),
    ] {
        let problem = SelftestProblem { effect, found: "norm/a".into() };
        let items = items_of_node(|node| node.selftest_problem = Some(problem));
        assert_eq!(severities(&items), [severity]);
        assert!(items[0].problem.contains(words) && items[0].problem.ends_with("norm/a"), "{items:?}");
    }
}

#[test]
fn a_stopped_node_and_a_crashing_engine_have_their_own_verdicts() {
    let stopped = items_of_node(|node| (node.presence, node.stopped) = (Presence::Lost, true));
    assert!(stopped[0].problem.starts_with("mini is stopped: "), "{stopped:?}");
    let crashing = items_of_node(|node| {
        node.report = Some(Arc::new(NodeReport {
            blocked: Some("coder: the engine keeps crashing".into()),
            ..NodeReport::default()
        }));
    });
    let problem = "mini is crashing: the engine keeps crashing";
    assert_eq!(crashing, [Item::new(Bad, problem, "run `pomona doctor` there").on(MINI)]);
}

#[test]
fn states_of_nodes_come_with_their_remedies() {
    let remedy = |change: fn(&mut NodeStatus)| items_of_node(change).remove(0).remedy;
    assert_eq!(remedy(|node| node.approved = false), "`pomona node approve mini`");
    assert_eq!(
        remedy(|node| (node.presence, node.target) = (Presence::Lost, None)),
        "run `pomona node` there, or `pomona doctor` if it runs"
    );
    let stalled = |next: &str| {
        items_of_node(|node| {
            node.stalled = Some(Stalled { requests: 2, reason: "it is hot".into(), next: next.into() });
        })
    };
    let expected = Item::new(
        Warn,
        "mini: 2 batch requests have been paused: it is hot",
        "they wait; `pomona node add USER@HOST` adds a machine for them",
    );
    assert_eq!(stalled("they wait"), [expected.on(MINI)]);
    assert_eq!(stalled("they go to other nodes now"), []);
    let degraded = items_of_node(|node| {
        node.report =
            Some(Arc::new(NodeReport { failed: vec!["coder".parse().unwrap()], ..NodeReport::default() }));
    });
    assert_eq!(degraded[0].problem, "mini is degraded: it failed to copy coder");
}

#[test]
fn leases_disks_and_certificates_are_named_from_their_thresholds() {
    let lease = |left_s| items_of_node(|node| node.lease = Some(Lease::until(NOW_S + left_s, 600)));
    assert_eq!(lease(3601), []);
    assert_eq!(lease(3600)[0].problem, "the lease of mini ends in 60 min");
    let disk = |bytes| severities(&items_of_node(|node| node.disk_free_bytes = Some(bytes)));
    assert_eq!((disk(1 << 30), disk((1 << 30) - 1)), (vec![Warn], vec![Bad]));
    let status = healthy();
    let certificate = |expires_s| {
        let facts = Facts { certificate_expires_s: Some(expires_s), ..facts(&status) };
        severities(&Attention::of(facts).items)
    };
    assert!(certificate(NOW_S + 3 * 86_400).is_empty());
    assert_eq!((certificate(NOW_S + 1), certificate(NOW_S - 1)), (vec![Warn], vec![Bad]));
}

#[test]
fn missing_coordinators_are_bad_once_the_quorum_is_lost() {
    let without = |count: usize| {
        items_after(|status| {
            for coordinator in &mut status.coordinators[3 - count..] {
                coordinator.connected = false;
            }
        })
    };
    assert_eq!(without(1)[0].problem, "coordinator 3 (studio-3) is unreachable");
    assert_eq!((severities(&without(1)), severities(&without(2))), (vec![Warn], vec![Bad, Bad]));
    assert_eq!(severities(&items_after(|status| status.raft.leader = None)), [Bad]);
}

#[test]
fn a_coordinator_that_has_stopped_writing_is_named_once_and_has_no_vote() {
    let why = || Some("no space".to_owned());
    let peer = items_after(|status| status.coordinators[1].stopped = why());
    let problem = "coordinator 2 (studio-2) has stopped writing: no space";
    assert_eq!(peer, [Item::new(Bad, problem, super::cluster::MEND_DISK)]);
    let own = items_after(|status| {
        (status.raft.stopped, status.raft.leader) = (why(), None);
        status.coordinators[0].stopped = why();
    });
    assert_eq!(severities(&own), [Bad]);
    let with_a_lost_one = items_after(|status| {
        status.coordinators[1].stopped = why();
        status.coordinators[2].connected = false;
    });
    assert!(with_a_lost_one[1].problem.ends_with("so there is no quorum"));
}

#[test]
fn only_round_trips_above_the_limit_are_named() {
    let items = items_after(|status| {
        status.coordinators[1].round_trip_ms = Some(250);
        status.coordinators[2].round_trip_ms = Some(251);
    });
    assert_eq!(items.len(), 1);
    assert!(items[0].problem.starts_with("coordinator 3 is 251 ms from coordinator 1"));
}

#[test]
fn an_unavailable_model_is_bad_unless_a_node_is_loading_it() {
    let unavailable = |model: &str| {
        items_after(|status| {
            status.not_ready.push("it cannot answer".into());
            status.unavailable.push(UnavailableModel {
                model: model.parse().unwrap(),
                expected: "pinned".into(),
                cause: "no room".into(),
                advice: "add a Mac".into(),
            });
        })
    };
    let expected = Item::new(Bad, "large (pinned) cannot answer: no room", "add a Mac");
    assert_eq!(unavailable("large"), [expected]);
    assert_eq!(severities(&unavailable("coder")), [Warn]);
}

#[test]
fn machines_of_another_version_are_named() {
    let items = items_after(|status| {
        status.nodes[0].version = Some("0.3.0".into());
        status.nodes.push(node(NodeId::from_bits(2), "current"));
        status.nodes.push(NodeStatus { version: None, ..node(NodeId::from_bits(3), "away") });
        status.coordinators[1].stored_version = Some(17);
        status.coordinators[2].stored_version = None;
    });
    let expected = "coordinator 2, mini (0.3.0) run another version than this coordinator (0.4.0)";
    assert_eq!((items.len(), items[0].problem.as_str()), (1, expected));
}

#[test]
fn only_open_tickets_are_listed() {
    let ticket = |(number, closed)| Ticket {
        number,
        node: MINI,
        subject: (Gate::Kills, None),
        opened_s: 1,
        closed,
        text: "add a Mac".into(),
        reason: "2 kills".into(),
        samples: Vec::new(),
    };
    let (status, tickets) = (healthy(), [(6, true), (7, false)].map(ticket));
    let attention = Attention::of(Facts { tickets: &tickets, ..facts(&status) });
    let expected = Item::new(
        Warn,
        "ticket 7 on mini is open: 2 kills",
        "add a Mac; `pomona gates close 7` closes the ticket",
    );
    assert_eq!(attention.items, [Item { topic: Topic::Ticket, ..expected.on(MINI) }]);
}

#[test]
fn a_long_list_keeps_the_worst_and_counts_the_rest() {
    let items = items_after(|status| {
        let unapproved = |bits| NodeStatus { approved: false, ..node(NodeId::from_bits(bits), "new") };
        status.nodes = (1..=200).map(unapproved).collect();
        (status.nodes[199].approved, status.nodes[199].presence) = (true, Presence::Lost);
    });
    assert_eq!((items.len(), items[0].node), (MAX_ITEMS, Some(NodeId::from_bits(200))));
    assert_eq!(items[MAX_ITEMS - 1].problem, "161 more problems are not listed");
}

#[test]
fn a_removed_coordinator_is_not_advised_to_start_the_others() {
    let mut status = healthy();
    status.raft = RaftStatus { number: 1, removed_by: Some(2), ..RaftStatus::default() };
    status.coordinators.push(CoordinatorStatus { number: 2, votes: true, ..CoordinatorStatus::default() });

    let items = cluster::coordinators(&status);
    assert_eq!(items.iter().map(|item| &*item.remedy).collect::<Vec<_>>(), [cluster::CONFIRM_REMOVAL]);
}

#[test]
fn every_tripped_gate_with_an_alert_needs_attention_once() {
    for gate in Gate::ALL {
        let mut mini = node(MINI, "mini");
        mini.gates.push(OpenGate {
            node: MINI,
            name: None,
            gate,
            model: None,
            stage: Stage::Tripped,
            since_s: 0,
            reason: "the reading".into(),
            relocates: None,
        });
        let status = Status { nodes: vec![mini], ..Status::default() };
        let ticket = |closed| Ticket {
            number: 1,
            node: MINI,
            subject: (gate, None),
            opened_s: 0,
            closed,
            text: String::new(),
            reason: "the reading".into(),
            samples: Vec::new(),
        };
        let severities = |tickets: &[Ticket]| {
            let facts = Facts { tickets, ..facts(&status) };
            let items =
                Attention::of(facts).items.into_iter().filter(|item| item.problem.contains("the reading"));
            items.map(|item| item.severity).collect::<Vec<_>>()
        };

        let expected = Vec::from_iter((gate != Gate::Comfort).then_some(Warn));
        assert_eq!([severities(&[]), severities(&[ticket(true)])], [expected.clone(), expected], "{gate}");
        assert_eq!(severities(&[ticket(false)]), [Warn], "{gate}");
    }
}

#[test]
fn a_rented_machine_learns_of_its_own_lease_and_of_nothing_else() {
    let mut status = healthy();
    status.nodes.push(node(NodeId::from_bits(2), "other"));
    for node in &mut status.nodes {
        node.lease = Some(Lease::until(NOW_S + 60, 1));
    }
    let filling_storage = &[FillingStorage { owner: Some("night".into()), usage: "500 of 512 files".into() }];
    let mut state = ClusterState::default();
    let key = KeyRecord { expires_s: Some(NOW_S), ..KeyRecord::new("ci", KeyHash([1; 32]), 0) };
    state.keys.keys.insert(KeyId::from_bits(1), key);
    let endings = &endings::of_keys(&state, NOW_S);
    let attention = Attention::of(Facts { filling_storage, endings, ..facts(&status) }).items;
    let topics = |items: &[Item]| items.iter().map(|item| item.topic).collect::<Vec<_>>();
    assert_eq!(topics(&attention), [Topic::JobStorage, Topic::Lease, Topic::Lease, Topic::Expiry]);
    assert!(attention[0].problem.contains("of night is nearly full (500 of 512 files)"));

    let own = Status { attention, ..status }.restricted_to(MINI).attention;
    assert_eq!((topics(&own), own[0].node), (vec![Topic::Lease], Some(MINI)));
}
