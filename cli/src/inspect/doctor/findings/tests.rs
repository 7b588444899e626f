use std::collections::BTreeMap;
use std::time::Duration;

use pomona_admin::coordinators::CoordinatorStatus;
use pomona_admin::placement::LastCopy;
use pomona_admin::readiness::UnavailableModel;
use pomona_admin::status::Status;
use pomona_cluster_config::Config;
use pomona_common::{MachineRole, NodeId};

use super::cluster::models;
use super::*;
use crate::host::start::{PartState, Setup};
use crate::inspect::doctor::facts::{Certificate, Unreached};
use crate::inspect::doctor::model_settings;
use crate::inspect::status::fixtures::{model, node};

fn healthy() -> Facts {
    let running = PartState { is_service: true, is_running: true };
    Facts {
        setup: Setup { node: running, ..Setup::default() },
        state: "/home/ada/.pomona".into(),
        state_mode: Some(0o700),
        disk_free: Some(500 << 30),
        engine: Some(Ok("metal, bf16".into())),
        ports: vec![("node's HTTP port", ([127, 0, 0, 1], 7710).into(), Port::Ours)],
        node: Some(NodeId::from_bits(7)),
        coordinators: vec![(([10, 0, 0, 1], 7712).into(), Ok(Duration::from_millis(1)))],
        sightings: Some(vec![1, 2, 3]),
        mdns: true,
        services: vec!["/Library/LaunchDaemons/dev.pomona.node.plist".into()],
        ..Facts::default()
    }
}

fn worst(facts: &Facts) -> Vec<(Level, &'static str)> {
    let found = findings(facts);
    assert!(found.iter().all(|one| (one.level == Level::Good) == one.advice.is_none()));
    let bad = found.iter().filter(|one| one.level != Level::Good);
    bad.map(|one| (one.level, one.what)).collect()
}

fn no_session(why: &str) -> Result<Duration, Unreached> {
    Err(Unreached { why: why.to_owned(), clocks_differ: false })
}

#[test]
fn healthy_machine_has_no_findings_to_fix() {
    assert_eq!(worst(&healthy()), []);
}

#[test]
fn a_slow_round_trip_is_blamed_on_the_network_only_if_there_is_one() {
    let slow = |ip: [u8; 4]| {
        worst(&Facts { coordinators: vec![((ip, 7712).into(), Ok(Duration::from_millis(80)))], ..healthy() })
    };

    assert_eq!(slow([10, 0, 0, 1]), [(Level::Warning, "coordinators")]);
    assert_eq!(slow([127, 0, 0, 1]), []);
}

#[test]
fn a_missing_expired_or_expiring_certificate_is_reported() {
    let valid_for = |hours: u64| {
        Ok(Certificate { hosts: vec!["mini.local".into()], left: Some(Duration::from_secs(hours * 3600)) })
    };
    for (certificate, level) in [
        (valid_for(100), None),
        (valid_for(5), Some(Level::Warning)),
        (valid_for(0), Some(Level::Bad)),
        (Err("it does not match its key".to_owned()), Some(Level::Bad)),
    ] {
        let facts = Facts { tls: Some(certificate), ..healthy() };
        assert_eq!(worst(&facts), Vec::from_iter(level.map(|level| (level, "TLS certificate"))));
    }
}

#[test]
fn a_missing_draft_model_is_reported_with_its_pull_command() {
    let state = tempfile::tempdir().unwrap();
    let advice = |file: &str| {
        let variables = BTreeMap::from([("POMONA_STATE".to_owned(), state.path().display().to_string())]);
        let facts = Facts {
            model_problems: model_settings::problems(&Config::load(file, &variables).unwrap()),
            ..healthy()
        };
        findings(&facts).into_iter().filter_map(|one| one.advice).collect::<Vec<_>>()
    };
    let file = "[models.large]\ndraft_model = 'a/small'\n";
    let with_speculation = advice(file);
    assert!(with_speculation[0].contains("pomona model list"));
    assert_eq!(with_speculation[1..], ["pomona model pull a/small"]);
    assert_eq!(advice(&format!("{file}[engine]\nspeculation = false")), with_speculation[..1]);
}

fn machine_troubles() -> [(Facts, Level, &'static str); 6] {
    [
        (Facts { state_mode: Some(0o755), ..healthy() }, Level::Warning, "state folder"),
        (Facts { disk_free: Some(1 << 20), ..healthy() }, Level::Bad, "disk"),
        (
            Facts { servers: vec![("mlx_lm.server", "http://127.0.0.1:8080/v1".into())], ..healthy() },
            Level::Warning,
            "other server",
        ),
        (Facts { engine: Some(Err("gone".into())), ..healthy() }, Level::Bad, "engine"),
        (
            Facts {
                ports: vec![("node's HTTP port", ([127, 0, 0, 1], 7710).into(), Port::Taken)],
                ..healthy()
            },
            Level::Bad,
            "node's HTTP port",
        ),
        (Facts { sleep_minutes: Some(10), ..healthy() }, Level::Warning, "sleep"),
    ]
}

fn cluster_troubles() -> [(Facts, Level, &'static str); 6] {
    let unreached = (([10, 0, 0, 2], 7712).into(), no_session("no answer"));
    [
        (Facts { expired: true, ..healthy() }, Level::Warning, "place in the cluster"),
        (Facts { damaged: Some("x".into()), ..healthy() }, Level::Bad, "place in the cluster"),
        (Facts { coordinators: vec![unreached.clone()], ..healthy() }, Level::Bad, "coordinators"),
        (
            Facts { coordinators: [healthy().coordinators, vec![unreached]].concat(), ..healthy() },
            Level::Warning,
            "coordinators",
        ),
        (
            Facts {
                services: vec!["/Users/ada/Library/LaunchAgents/dev.pomona.node.plist".into()],
                ..healthy()
            },
            Level::Bad,
            "service",
        ),
        (
            Facts { is_coordinator: true, status: Some(Ok(Status::default())), ..healthy() },
            Level::Bad,
            "coordinator here",
        ),
    ]
}

#[test]
fn a_far_coordinator_is_named_with_its_round_trip() {
    let mut status = Status::default();
    status.raft.leader = Some(1);
    status.coordinators.push(pomona_admin::coordinators::CoordinatorStatus {
        number: 2,
        round_trip_ms: Some(700),
        ..Default::default()
    });
    let facts = Facts { status: Some(Ok(status)), ..healthy() };
    let findings = super::cluster::cluster(&facts);
    assert_eq!(findings[0].level, Level::Warning);
    assert!(findings[0].found.contains("coordinator 2 is 700 ms"));
}

#[test]
fn every_finding_has_a_remedy() {
    for (facts, level, what) in machine_troubles().into_iter().chain(cluster_troubles()) {
        assert_eq!(worst(&facts), [(level, what)]);
    }
}

#[test]
fn the_self_test_is_reported_by_its_consequence() {
    let tested = |paths: &[FastPath], failures: &[&str]| Outcome::Tested {
        switched_off: paths.iter().copied().collect(),
        failures: failures.iter().map(ToString::to_string).collect(),
        wrong: failures.iter().filter(|name| name.starts_with("norm")).map(ToString::to_string).collect(),
    };
    let rope = [FastPath::FusedRope];
    for (outcome, levels, words) in [
        (tested(&[], &[]), &[Level::Good][..], "passed"),
        (tested(&rope, &[]), &[Level::Warning], "fused-rope"),
        (tested(&rope, &["norm/a"]), &[Level::Warning, Level::Bad], "norm/a"),
        (tested(&[], &["rope/near miss"]), &[Level::Warning], "rope/near miss"),
        (Outcome::Inconclusive("crashed".into()), &[Level::Warning], "crashed"),
        (Outcome::Unsupported, &[Level::Warning], "has none"),
    ] {
        let found = selftest(&Facts { selftest: Some(outcome), ..healthy() });
        assert_eq!(found.iter().map(|one| one.level).collect::<Vec<_>>(), levels);
        assert!(found.iter().any(|one| one.found.contains(words)), "{found:?}");
    }
}

#[test]
fn refused_multicast_and_a_short_backlog_are_warnings() {
    let facts = |backlog| Facts {
        sightings: Some(Vec::new()),
        multicast_error: Some("os error 65".into()),
        listen_backlog: Some(backlog),
        ..healthy()
    };
    assert!(discovery(&facts(4096)).is_some_and(|one| one.found.contains("os error 65")));
    assert_eq!(worst(&facts(4096)), [(Level::Warning, "mDNS")]);
    assert!(worst(&facts(128)).contains(&(Level::Warning, "listen backlog")));
}

fn with_leader() -> Status {
    let mut status = Status::default();
    status.raft.leader = Some(1);
    status.nodes.push(node("studio", &[]));
    status
}

#[test]
fn plain_node_gets_no_coordinator_findings() {
    let mut status = with_leader();
    status.coordinators.resize(3, Default::default());
    let facts = Facts {
        is_laptop: true,
        ports: vec![(COORDINATOR_PORT, ([127, 0, 0, 1], 7711).into(), Port::Taken)],
        services: Vec::new(),
        status: Some(Ok(status)),
        ..healthy()
    };
    assert_eq!(worst(&facts), [(Level::Warning, "service")]);
    let text = format!("{:?}", findings(&facts));
    assert!(!text.contains("coordinator here") && !text.contains("coordinator install"), "{text}");
}

#[test]
fn only_an_existing_unavailable_model_warns() {
    let mut status = with_leader();
    status.not_ready.push("no model is loaded yet".into());
    assert_eq!(models(&status)[0].level, Level::Good);
    status.models.push(model("coder", 1, 8192));
    assert_eq!(models(&status)[0].found, "no model is loaded yet");
    status.unavailable.push(UnavailableModel {
        model: "coder".parse().unwrap(),
        expected: "pinned".into(),
        cause: "no room".into(),
        advice: "add a Mac".into(),
    });
    let expected = finding(Level::Warning, "models", "coder (pinned) cannot answer: no room", "add a Mac");
    assert_eq!(models(&status), [expected]);
}

#[test]
fn frozen_coordinator_is_not_reported_as_a_port_conflict() {
    let facts = Facts {
        is_coordinator: true,
        ports: vec![(COORDINATOR_PORT, ([127, 0, 0, 1], 7711).into(), Port::Taken)],
        status: Some(Err("no response".into())),
        ..healthy()
    };
    assert!(worst(&facts).contains(&(Level::Bad, "coordinator here")));
    assert!(!format!("{:?}", findings(&facts)).contains("another program"));
}

#[test]
fn only_a_reachable_coordinator_is_to_be_restarted() {
    let mut facts = Facts { status: Some(Err("no coordinator responds".into())), ..healthy() };
    let advises_restart = |facts: &Facts| format!("{:?}", findings(facts)).contains("restart it");
    assert!(advises_restart(&facts));
    facts.coordinators[0].1 = no_session("timed out");
    assert!(!advises_restart(&facts));
    facts.is_unresponsive = true;
    assert!(advises_restart(&facts), "this machine's own process is");
}

#[test]
fn a_refused_node_gets_one_verdict_and_no_advice_about_the_network() {
    for (why, words) in [
        ("the coordinator refuses: this node was revoked", "was removed"),
        ("it must be approved again: `pomona node approve`", "awaits approval"),
        ("another process uses this node's identity", "state folder was copied"),
    ] {
        let mut probed = healthy();
        probed.coordinators[0].1 = no_session(why);
        let dialled = Facts {
            dial_back: Some(([0, 0, 0, 0], 7713).into()),
            status: Some(Err(why.into())),
            ..healthy()
        };
        for facts in [probed, dialled] {
            assert_eq!(worst(&facts), [(Level::Bad, PLACE)]);
            assert!(findings(&facts).iter().any(|one| one.found.contains(words)));
        }
    }
}

#[test]
fn a_laptop_as_the_only_coordinator_is_a_warning() {
    for (count, laptop, warns) in [(1, true, true), (1, false, false), (3, true, false)] {
        let mut status = with_leader();
        status.coordinators.resize(count, Default::default());
        status.coordinators[0].laptop = laptop;
        let facts = Facts { status: Some(Ok(status)), ..healthy() };
        assert_eq!(worst(&facts).contains(&(Level::Warning, "only coordinator")), warns);
    }
}

#[test]
fn a_single_mac_is_warned_only_once_others_depend_on_it() {
    let mut status = with_leader();
    status.nodes[0].address = Some(([127, 0, 0, 1], 9).into());
    status.coordinators.push(CoordinatorStatus { laptop: true, this: true, ..CoordinatorStatus::default() });
    let single = Facts {
        is_on_terminal: true,
        is_coordinator: true,
        is_laptop: true,
        listens_on_loopback: true,
        sightings: Some(Vec::new()),
        services: Vec::new(),
        status: Some(Ok(status.clone())),
        ..healthy()
    };
    assert_eq!(worst(&single), []);
    status.nodes.push(node("mini", &[]));
    for facts in [
        Facts { status: Some(Ok(status)), ..single.clone() },
        Facts { ports: vec![(COORDINATOR_PORT, ([0, 0, 0, 0], 7711).into(), Port::Ours)], ..single.clone() },
        Facts { is_on_terminal: false, ..single },
    ] {
        assert_eq!(worst(&facts).len(), 4, "{:?}", worst(&facts));
    }
}

#[test]
fn json_names_the_cluster_check_as_0_1_0_did() {
    let facts = Facts { status: Some(Ok(with_leader())), ..healthy() };
    let json = serde_json::to_string(&findings(&facts)).unwrap();
    assert!(json.contains(r#""what":"coordinator here""#), "{json}");
}

#[test]
fn blocked_last_copy_is_broken_only_on_a_rented_node() {
    for (role, level) in [(MachineRole::Rack, Level::Warning), (MachineRole::Rented, Level::Bad)] {
        let mut status = with_leader();
        status.nodes[0].role = role;
        status.models.push(model("coder", 1, 8192));
        status.last_copies.push(LastCopy {
            model: "coder".parse().unwrap(),
            bytes: 1,
            nodes: vec!["studio".into()],
            awaits_owner: false,
            copied_bytes: None,
            copying_to: None,
            blocked: Some("no other node".into()),
        });
        assert_eq!(models(&status)[0].level, level);
    }
}

#[test]
fn a_silent_address_is_no_warning_while_every_coordinator_is_reached() {
    let mut facts = healthy();
    facts.reaches_all = true;
    facts.coordinators.push((([10, 0, 0, 2], 7712).into(), no_session("no answer")));
    assert_eq!(worst(&facts), []);
}

#[test]
fn a_former_coordinators_address_is_no_warning() {
    let mut facts = healthy();
    let successor = facts.coordinators[0].clone();
    let listed = CoordinatorStatus { this: true, address: Some(successor.0), ..CoordinatorStatus::default() };
    facts.status = Some(Ok(Status { coordinators: vec![listed], ..with_leader() }));
    facts.coordinators = vec![(([10, 0, 0, 2], 7712).into(), no_session("no answer"))];
    assert_eq!(coordinators(&facts)[0].level, Level::Bad);
    facts.is_coordinator = true;
    assert_eq!(coordinators(&facts)[0].level, Level::Good);
    facts.is_coordinator = false;
    facts.coordinators.push(successor);
    assert_eq!(coordinators(&facts)[0].level, Level::Good);
}

#[test]
fn dialled_machine_is_judged_by_the_session_of_its_node() {
    for (status, level) in [
        (Some(Ok(with_leader())), None),
        (Some(Err("no coordinator responds".to_owned())), Some(Level::Bad)),
        (None, None),
    ] {
        let facts = Facts {
            dial_back: Some(([0, 0, 0, 0], 7713).into()),
            coordinators: Vec::new(),
            status,
            ..healthy()
        };
        assert_eq!(worst(&facts), Vec::from_iter(level.map(|level| (level, "coordinators"))));
        assert!(coordinators(&facts)[0].found.contains("dial this machine at UDP port 7713"));
    }
}
