//! Recovered copies of coordinators, and coordinators that a restore does not know: neither retires a cluster that works.

use std::path::Path;

use pomona_tests::batches::create_key;
use pomona_tests::{Machine, SOON, eventually};

use super::former_coordinators::{REMOVAL_WARNING, await_refusal_by, operators_node, refuses, status_of_key};
use super::warning::{STATUS, View, machine, run};
use crate::coordinators::{add_coordinator, founder, leads, three, voters};

const RECOVER: [&str; 3] = ["coordinator", "recover", "--yes"];

pub(super) fn restored(backup: &Path) -> Machine {
    let spare = machine();
    spare.json(&["restore", backup.to_str().unwrap()]);
    spare
}

/// A copy of the first coordinator, which was recovered while it reached none of the cluster. All are stopped.
fn recovered_copy(real: &mut [Machine]) -> Machine {
    let backup = real[0].path("monday.backup");
    real[0].json(&["backup", backup.to_str().unwrap()]);
    real.iter_mut().for_each(Machine::stop);

    let copy = restored(&backup);
    assert!(copy.pomona(&RECOVER).0);
    copy
}

pub(super) fn await_status(what: &str, port: u16, key: &str, status: u16) {
    eventually(what, SOON, || status_of_key(port, key) == status);
}

#[test]
fn a_recovery_is_refused_beside_a_quorum_or_the_original() {
    // Without --yes: on a busy machine the others may answer too late, and count as lost.
    let is_refused =
        |at: &Machine, why: &str| eventually(why, SOON, || at.pomona(&RECOVER[..2]).2.contains(why));
    let mut first = founder();
    let mut second = add_coordinator(&first);
    let backup = first.path("monday.backup");
    eventually("the second has the state", SOON, || voters(&second) == [1]);
    first.json(&["backup", backup.to_str().unwrap()]);
    is_refused(&restored(&backup), "is a copy of the coordinator that runs at");

    second.stop();
    is_refused(&second, "has a quorum");

    second.start_coordinator();
    first.stop();
    assert!(first.pomona(&RECOVER).0, "the second of two has no quorum");
}

#[test]
fn a_recovered_copy_retires_no_coordinator_while_the_real_one_runs() {
    let mut real = three();
    let key = create_key(&real[0], "team", &[]);
    let mut copy = recovered_copy(&mut real);
    real.iter_mut().for_each(Machine::start_coordinator);
    eventually("the real cluster works", SOON, || real.iter().all(|one| one.pomona(&["token", "create"]).0));

    copy.json(&["node", "connect", &real[1].quic(), &real[2].quic()]);
    copy.start_coordinator();
    for told in &real[1..] {
        eventually("its notice is passed over", SOON, || told.log().contains("a recovered copy"));
        await_status("it serves", told.coordinator, &key, 200);
    }
}

#[test]
fn a_copys_notices_lapse_at_coordinators_and_nodes_when_the_real_one_returns() {
    let mut real = three();
    let mut node = operators_node(&real[0]);
    let key = create_key(&real[0], "leaver", &[]);
    let mut copy = recovered_copy(&mut real);
    let [first, second, third] = &mut real;

    copy.json(&["node", "connect", &second.quic()]);
    copy.start_coordinator();
    node.json(&["node", "connect", &copy.quic()]);
    await_refusal_by(&node, 2);
    await_status("the node has the copy's keys", node.node, &key, 200);
    second.start_coordinator();
    await_status("the second retires", second.coordinator, &key, 503);
    copy.stop();

    third.start_coordinator();
    STATUS.shows(third, "refuses all requests, as coordinator 1 has told it");
    View::Doctor.shows(third, "refuses all requests, as coordinator 1 has told it");
    STATUS.shows(second, "still serves, and counts on this one");
    assert!(second.pomona(&["coordinator", "move"]).2.contains("nothing was changed"));

    node.stop();
    node.start_node("echo");
    await_status("the node has kept the key", node.node, &key, 200);
    first.start_coordinator();
    await_status("the second serves again", second.coordinator, &key, 200);
    eventually("a revocation reaches the node", SOON, || {
        third.pomona(&["key", "revoke", "leaver"]);
        node.pomona(&["key", "list"]).0 && status_of_key(node.node, &key) == 401
    });

    eventually("the notice lapses at the node", SOON, || !refuses(&node, 2));
    first.stop();
    eventually("the node follows the others", SOON, || node.pomona(&["token", "create"]).0);
}

#[test]
fn a_node_leaves_a_copy_that_keeps_running_beside_the_real_cluster() {
    let mut real = three();
    let node = operators_node(&real[0]);
    let key = create_key(&real[0], "leaver", &[]);
    let mut copy = recovered_copy(&mut real);
    copy.start_coordinator();
    // On a LAN, the node finds both over mDNS.
    node.json(&["node", "connect", &copy.quic(), &real[1].quic()]);
    await_refusal_by(&node, 2);
    await_status("the node has the copy's keys", node.node, &key, 200);

    real.iter_mut().for_each(Machine::start_coordinator);
    eventually("the key is revoked", SOON, || real[1].pomona(&["key", "revoke", "leaver"]).0);

    await_status("the node refuses the revoked key", node.node, &key, 401);
    eventually("the node follows the real cluster", SOON, || {
        !refuses(&node, 2) && voters(&node) == [1, 2, 3]
    });
}

#[test]
fn a_retired_coordinators_remedy_keeps_the_quorum_of_the_others() {
    let mut real = three();
    let key = create_key(&real[0], "team", &[]);
    let mut copy = recovered_copy(&mut real);
    let [_, second, third] = &mut real;
    copy.json(&["node", "connect", &second.quic()]);
    copy.start_coordinator();
    second.start_coordinator();
    STATUS.shows(second, REMOVAL_WARNING);
    copy.stop();

    third.start_coordinator();
    second.stop();
    assert!(second.pomona(&["coordinator", "move"]).2.contains("counts on this one"));

    second.start_coordinator();
    let warning = STATUS.shows(second, "still serves, and counts on this one");
    eventually("the two have a quorum", SOON, || third.pomona(&["token", "create"]).0);
    run(third, &warning.command());

    await_status("the second serves again", second.coordinator, &key, 200);
    eventually("it takes commands", SOON, || {
        voters(second) == [2, 3] && second.pomona(&["token", "create"]).0
    });
}

#[test]
fn a_successor_that_returns_does_not_retire_the_restored_and_recovered_cluster() {
    let mut laptop = founder();
    let mut node = operators_node(&laptop);
    let key = create_key(&laptop, "leaver", &[]);
    let backup = laptop.path("monday.backup");
    laptop.json(&["backup", backup.to_str().unwrap()]);
    let mut studio = add_coordinator(&laptop);
    eventually("it moves", SOON, || laptop.pomona(&["coordinator", "move"]).0);
    await_refusal_by(&node, 1);
    let overruled =
        View::Output(&["node", "connect", "--forget-removals"]).shows(&node, "still refuses coordinator 1:");
    assert!(refuses(&node, 1));
    laptop.stop();
    studio.kill();

    let mut spare = restored(&backup);
    let (is_recovered, advice, _) = spare.pomona(&RECOVER);
    assert!(is_recovered);
    spare.start_coordinator();
    eventually("it leads", SOON, || leads(&spare));
    for line in advice.lines().map(str::trim).filter(|line| line.starts_with("pomona operator add")) {
        run(&mut spare, line);
    }
    run(&mut node, &format!("pomona node connect {} {}", spare.quic(), studio.quic()));
    // The killed successor overrules the operator until its session has timed out.
    let remedy = overruled.command();
    eventually("the node names the remedy", SOON, || node.pomona(&["key", "list"]).2.contains(&remedy));
    let said = run(&mut node, &remedy);
    assert!(!said.contains("still refuses"), "{said}");
    eventually("the key is revoked", SOON, || node.pomona(&["key", "revoke", "leaver"]).0);
    let kept = create_key(&spare, "team", &[]);

    studio.start_coordinator();
    STATUS.shows(&spare, "coordinator 2 was removed, but still runs");
    assert_eq!([&kept, &key].map(|key| status_of_key(spare.coordinator, key)), [200, 401]);
    await_status("the node refuses the revoked key", node.node, &key, 401);
    assert_eq!(voters(&node), [1]);
}

#[test]
fn no_number_is_given_twice_after_restores_of_one_backup() {
    let mut original = founder();
    let backup = original.path("monday.backup");
    original.json(&["backup", backup.to_str().unwrap()]);
    let next_number =
        |at: &Machine| Machine::empty().join(at, &["coordinator", "add"])["number"].as_u64().unwrap();
    let mut numbers = vec![next_number(&original)];
    original.stop();

    for _ in 0..2 {
        let mut spare = restored(&backup);
        spare.start_coordinator();
        eventually("it leads", SOON, || leads(&spare));
        numbers.push(next_number(&spare));
    }
    assert!(numbers[0] == 2 && numbers.is_sorted_by(|earlier, later| earlier < later), "{numbers:?}");
}

#[test]
fn a_backup_made_at_once_after_a_removal_waits_for_nobody() {
    let mut first = founder();
    let mut second = add_coordinator(&first);
    eventually("the second follows", SOON, || first.json(&["coordinator", "list"])[1]["behind"] == 0);
    second.kill();
    assert!(first.pomona(&["coordinator", "remove", "2"]).0);
    let backup = first.path("monday.backup");
    first.json(&["backup", backup.to_str().unwrap()]);
    first.stop();

    let mut spare = restored(&backup);
    spare.start_coordinator();
    eventually("the only coordinator leads", SOON, || leads(&spare));
}
