//! A coordinator's Mac is copied, as Migration Assistant does, and the original is switched on again.

use std::process::Command;

use pomona_tests::batches::create_key;
use pomona_tests::{Machine, SOON, eventually};

use super::copies::await_status;
use super::former_coordinators::status_of_key;
use super::replicas::{revoke, three_with_key};
use super::warning::View::{Dashboard, Doctor};
use super::warning::{STATUS, machine, run};
use crate::coordinators::{add_coordinator, founder, leads, voters};

const DUPLICATE: &str = "refuse this coordinator as a duplicate";

/// Stops the original, and starts a copy of it on another machine.
fn migrate(original: &mut Machine) -> Machine {
    original.stop();
    let mut copy = machine();
    let folders = ["cluster", "coordinator"].map(|folder| original.path(folder));
    assert!(Command::new("cp").arg("-r").args(folders).arg(copy.state.path()).status().unwrap().success());

    copy.start_coordinator();
    eventually("the copy takes commands", SOON, || copy.pomona(&["token", "create"]).0);
    copy
}

fn await_nodes(at: &Machine) {
    STATUS.shows(at, "2 of 2 connected");
}

#[test]
fn a_leader_behind_a_node_says_so_and_a_recovery_brings_the_node_back() {
    let mut old = founder();
    let [mut mini, mut hosted] = [machine(), machine()];
    mini.join(&old, &["token", "create", "--role", "rack", "--name", "mini"]);
    hosted.join(&old, &["token", "create", "--role", "rented", "--name", "hosted", "--lease-hours", "2"]);
    for node in [&mut mini, &mut hosted] {
        node.start_node("echo");
    }
    let key = create_key(&old, "leaver", &[]);
    create_key(&old, "other", &[]);
    await_nodes(&old);
    assert!(!old.pomona(&["key", "revoke", "other"]).2.contains("is behind"));

    let mut new = migrate(&mut old);
    for node in [&mini, &hosted] {
        node.json(&["node", "connect", &old.quic(), &new.quic()]);
    }
    await_nodes(&new);
    await_status("the node follows the copy", mini.node, &create_key(&new, "later", &[]), 200);
    new.stop();

    old.start_coordinator();
    await_nodes(&old);
    let warning = Doctor.shows(&old, "is behind mini, as after");
    STATUS.shows(&old, "is behind mini, as after");
    Dashboard.shows(&old, "is behind mini, as after");
    let (is_revoked, _, errors) = old.pomona(&["key", "revoke", "leaver"]);
    assert!(is_revoked && errors.contains("is behind mini, as after"), "{errors}");
    assert_eq!(status_of_key(mini.node, &key), 200);

    assert_eq!(warning.commands(), ["pomona uninstall", "pomona down", "pomona coordinator recover"]);
    old.stop();
    run(&mut old, &warning.commands()[2]);
    old.start_coordinator();
    await_status("the node refuses the revoked key", mini.node, &key, 401);
    warning.goes(&old);
}

#[test]
fn a_replaced_original_refuses_requests_until_its_copy_stops_or_it_becomes_a_node() {
    let ([mut first, mut old, _third], key) = three_with_key();
    let mut new = migrate(&mut old);
    revoke(&first, &key);

    old.start_coordinator();
    await_status("the original refuses all requests", old.coordinator, &key, 503);
    let warning = Doctor.shows(&old, DUPLICATE);
    STATUS.shows(&old, &format!("coordinator 2 runs at {} already", new.quic()));
    Dashboard.shows(&old, DUPLICATE);
    let status = old.pomona(&["status"]).1;
    assert!(!status.contains("start it") && !status.contains("start the missing"), "{status}");
    await_status("the copy serves", new.coordinator, &key, 401);

    new.stop();
    await_status("the original serves again", old.coordinator, &key, 401);
    warning.goes(&old);

    let _newer = migrate(&mut old);
    old.start_coordinator();
    let create = Doctor.shows(&old, DUPLICATE).commands().remove(1);
    let printed = run(&mut first, &create);
    let token = printed.split_whitespace().find(|word| word.starts_with("pomona-join-")).unwrap();
    old.json(&["join", token, "--coordinator", &first.quic(), "--replace"]);
    assert!(!old.path("cluster").exists());
    assert_eq!(voters(&first), [1, 2, 3]);
}

#[test]
fn a_refused_coordinator_serves_while_it_has_a_quorum() {
    let mut old = founder();
    let learner = add_coordinator(&old);
    let key = create_key(&old, "team", &[]);
    await_status("the learner has the key", learner.coordinator, &key, 200);
    let _new = migrate(&mut old);

    old.start_coordinator();
    eventually("the learner refuses it", SOON, || old.log().contains("this coordinator is refused"));
    eventually("the only voter leads", SOON, || leads(&old) && old.pomona(&["token", "create"]).0);

    await_status("it serves", old.coordinator, &key, 200);
}
