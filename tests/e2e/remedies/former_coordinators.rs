//! Coordinators that start again after they were removed or given up: they refuse requests, and stop no other coordinator.

use pomona_tests::batches::{Client, create_key};
use pomona_tests::{Machine, SOON, eventually};
use serde_json::Value;

use super::warning::{STATUS, View, machine, run};
use crate::coordinators::{add_coordinator, founder, leads, three, voters};

pub(super) const REMOVAL_WARNING: &str = "was removed, so it refuses all requests";

/// A node with an operator's grant.
pub(super) fn operators_node(at: &Machine) -> Machine {
    let mut node = machine();
    node.join(at, &["token", "create", "--name", "mini", "--operator", "ann"]);
    node.start_node("echo");
    eventually("the node reaches a coordinator", SOON, || node.pomona(&["key", "list"]).0);
    node
}

pub(super) fn status_of_key(port: u16, key: &str) -> u16 {
    Client { port, key }.call("GET", "/v1/models", &Value::Null).0
}

/// Whether the node has saved that this coordinator was removed.
pub(super) fn refuses(node: &Machine, number: u64) -> bool {
    let saved = std::fs::read(node.path("node/removed-coordinators.json")).unwrap_or_default();
    let saved: Value = serde_json::from_slice(&saved).unwrap_or_default();
    saved["removed"]["numbers"].as_array().is_some_and(|numbers| numbers.contains(&number.into()))
}

pub(super) fn await_refusal_by(node: &Machine, number: u64) {
    eventually("the node knows of the removal", SOON, || refuses(node, number));
}

/// Coordinator 1 is off while it is removed, and while the returned key is revoked. Then come a node and the others.
fn after_a_removal() -> (Machine, String, Machine, [Machine; 2]) {
    let [mut first, second, third] = three();
    let node = operators_node(&first);
    let revoked = create_key(&first, "leaver", &[]);
    first.stop();

    eventually("it is removed", SOON, || second.pomona(&["coordinator", "remove", "1"]).0);
    await_refusal_by(&node, 1);
    eventually("the key is revoked", SOON, || {
        second.pomona(&["key", "revoke", "leaver"]);
        status_of_key(node.node, &revoked) == 401
    });
    (first, revoked, node, [second, third])
}

#[test]
fn a_coordinator_that_was_removed_while_off_refuses_requests_and_becomes_a_node() {
    let (mut former, revoked, _node, [second, _third]) = after_a_removal();
    // Without --yes: on a busy machine the others may answer too late, and count as lost.
    eventually("a recovery is refused", SOON, || {
        former.pomona(&["coordinator", "recover"]).2.contains("has removed this coordinator")
    });

    former.start_coordinator();
    let warning = STATUS.shows(&former, REMOVAL_WARNING);
    View::Dashboard.shows(&former, REMOVAL_WARNING);
    assert_eq!(status_of_key(former.coordinator, &revoked), 503);
    assert!(!former.pomona(&["status"]).1.contains("start the missing"));
    let still_runs = STATUS.shows(&second, "coordinator 1 was removed, but still runs");

    former.stop();
    STATUS.shows(&former, "has said that this machine's was removed");
    assert!(former.path("cluster/ca.key").exists() && former.path("coordinator/state.redb").exists());

    let rows = former.path("blobs/coordinator/rows");
    std::fs::create_dir_all(rows.parent().unwrap()).unwrap();
    std::fs::write(&rows, "salaries").unwrap();
    former.start_coordinator();
    STATUS.shows(&former, REMOVAL_WARNING);
    former.stop();
    assert!(rows.exists(), "a notice alone deletes nothing");

    run(&mut former, &warning.command());
    assert!(!rows.exists());
    former.start_up("echo");
    eventually("the machine is a plain node", SOON, || !former.path("cluster").exists());
    still_runs.goes(&second);
}

#[test]
fn a_recovery_of_a_removed_coordinator_does_not_retire_the_real_cluster() {
    let (mut former, revoked, mut node, mut real) = after_a_removal();
    real.iter_mut().for_each(Machine::stop);
    node.stop();
    run(&mut former, "pomona coordinator recover --yes");
    former.start_coordinator();

    node.start_node("echo");
    STATUS.shows(&node, "which was removed from the cluster");
    assert_eq!(status_of_key(node.node, &revoked), 401);

    real.iter_mut().for_each(Machine::start_coordinator);
    eventually("the real cluster takes the node's commands", SOON, || node.pomona(&["token", "create"]).0);
    assert_eq!(voters(&node), [2, 3]);
    assert!(real.iter().all(|one| one.json(&["status"])["raft"]["member"] == true));

    former.stop();
    let token = real[0].json(&["token", "create"])["token"].as_str().unwrap().to_owned();
    former.json(&["join", &token, "--coordinator", &real[0].quic(), "--replace"]);
    assert!(!former.path("cluster").exists());
}

#[test]
fn a_given_up_majority_changes_nothing_until_an_operator_chooses_it() {
    let [mut first, mut second, mut third] = three();
    let mut node = operators_node(&first);
    let key = create_key(&third, "leaver", &[]);
    let other_key = create_key(&third, "stayer", &[]);
    eventually("the first knows the keys", SOON, || first.keys() == ["leaver", "stayer"]);
    for one in [&mut first, &mut second, &mut third] {
        one.stop();
    }
    run(&mut third, "pomona coordinator recover --yes");
    third.start_coordinator();
    await_refusal_by(&node, 1);

    first.start_coordinator();
    second.start_coordinator();
    eventually("the key is revoked in the recovered cluster", SOON, || {
        node.pomona(&["key", "revoke", "leaver"]);
        status_of_key(third.coordinator, &key) == 401
    });
    for old in [&first, &second] {
        STATUS.shows(old, REMOVAL_WARNING);
        assert_eq!(status_of_key(old.coordinator, &key), 503);
        assert!(old.pomona(&["key", "create", "lost"]).2.contains("was removed from the cluster"));
    }

    third.kill();
    second.stop();
    STATUS.shows(&first, "If the others are lost for good");
    let warning = View::Doctor.shows(&first, REMOVAL_WARNING);
    for command in &warning.commands()[1..] {
        run(&mut first, command);
    }
    first.start_coordinator();
    let refusal = STATUS.shows(&node, "which was removed from the cluster");
    run(&mut node, &refusal.command());
    eventually("the node follows the chosen one", SOON, || voters(&node) == [1]);
    assert_eq!(status_of_key(first.coordinator, &other_key), 200);
    eventually("the node's revocation counts here too", SOON, || {
        status_of_key(first.coordinator, &key) == 401
    });
}

/// The backup knows no other coordinator, so only a node can tell it where to ask.
#[test]
fn a_backup_from_before_a_move_learns_of_its_successor_through_a_node() {
    let mut first = founder();
    let node = operators_node(&first);
    let revoked = create_key(&first, "leaver", &[]);
    let backup = node.path("monday.backup");
    first.json(&["backup", backup.to_str().unwrap()]);

    let second = add_coordinator(&first);
    eventually("it moves", SOON, || first.pomona(&["coordinator", "move"]).0);
    eventually("it refuses requests", SOON, || status_of_key(first.coordinator, &revoked) == 503);
    await_refusal_by(&node, 1);
    first.stop();
    eventually("the successor leads", SOON, || leads(&second));
    second.json(&["key", "revoke", "leaver"]);

    for folder in ["cluster", "coordinator"] {
        std::fs::remove_dir_all(first.path(folder)).unwrap();
    }
    first.json(&["restore", backup.to_str().unwrap()]);
    first.start_coordinator();

    STATUS.shows(&first, REMOVAL_WARNING);
    assert_eq!(status_of_key(first.coordinator, &revoked), 503);
    eventually("the node follows the successor", SOON, || {
        voters(&node) == [2] && status_of_key(node.node, &revoked) == 401
    });
}
