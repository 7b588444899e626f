//! Coordinators whose replicas are old or differ: they catch up, or the cluster says that a revoked key may still work.

use std::fs;
use std::time::{Duration, Instant};

use pomona_tests::batches::create_key;
use pomona_tests::databases::Loss;
use pomona_tests::{Machine, SOON, eventually};

use super::copies::await_status;
use super::former_coordinators::{REMOVAL_WARNING, operators_node, status_of_key};
use super::warning::View::{Dashboard, Doctor, Output};
use super::warning::{STATUS, Warning, run};
use crate::coordinators::{add_coordinator, leads, three, voters};

const WAITS: &str = "waits for the other coordinators";
const DIFFERS: &str = "has other API keys";
const QUIET_CATCH_UP: Duration = Duration::from_secs(10);
const RECOVER: [&str; 3] = ["coordinator", "recover", "--yes"];

/// Three voters that all have the returned key, which is named `leaver`.
pub(super) fn three_with_key() -> ([Machine; 3], String) {
    let all = three();
    let key = create_key(&all[0], "leaver", &[]);
    for one in &all {
        await_status("the key arrives", one.coordinator, &key, 200);
    }
    (all, key)
}

/// Repeats the command, which an election may interrupt.
pub(super) fn revoke(at: &Machine, key: &str) {
    eventually("the key is revoked", SOON, || {
        at.pomona(&["key", "revoke", "leaver"]);
        status_of_key(at.coordinator, key) == 401
    });
}

fn back_up(machine: &Machine) {
    machine.json(&["backup", machine.path("monday.backup").to_str().unwrap()]);
}

fn stop_and_restore(machine: &mut Machine) {
    machine.stop();
    for folder in ["cluster", "coordinator"] {
        fs::remove_dir_all(machine.path(folder)).unwrap();
    }
    machine.json(&["restore", machine.path("monday.backup").to_str().unwrap()]);
}

fn has_leader(at: &Machine) -> bool {
    at.owners_get("/metrics").1.lines().any(|line| line == "pomona_has_leader 1")
}

fn fails_doctor(at: &Machine, phrase: &str) -> Warning {
    let warning = Doctor.shows(at, phrase);
    eventually("doctor fails for it", SOON, || {
        let (is_well, out, _) = at.pomona(&["--json", "doctor"]);
        let findings: Vec<serde_json::Value> = serde_json::from_str(&out).unwrap();
        !is_well
            && findings
                .iter()
                .any(|one| one["level"] == "broken" && one["found"].to_string().contains(phrase))
    });
    warning
}

#[test]
fn a_waiting_voter_is_no_part_of_a_quorum_until_the_missing_one_starts() {
    let ([first, mut second, mut third], key) = three_with_key();
    let _node = operators_node(&first);
    back_up(&second);
    revoke(&first, &key);
    third.stop();
    stop_and_restore(&mut second);

    let started = Instant::now();
    second.start_coordinator();
    let warning = STATUS.shows(&second, WAITS);
    assert!(started.elapsed() >= QUIET_CATCH_UP, "a short catch-up is reported");

    for at in [&first, &second] {
        fails_doctor(at, "does not vote, so nothing can be changed");
        Dashboard.shows(at, WAITS);
        assert!(!has_leader(at));
    }
    Output(&["coordinator", "list"]).shows(&first, " waiting ");
    assert!(second.json(&["status"])["nodes_ahead"].is_null(), "a follower may be behind a node");

    assert!(!first.pomona(&["key", "create", "lost"]).0);
    assert!(!first.log().contains("openraft"), "{}", first.log());

    let listed = run(&mut second, &warning.command());
    assert!(
        listed.lines().any(|row| row.trim_start().starts_with('3') && row.contains("unreachable")),
        "{listed}"
    );
    third.start_coordinator();
    for at in [&first, &second] {
        warning.goes(at);
        eventually("there is a leader again", SOON, || has_leader(at));
    }
    await_status("it refuses the revoked key", second.coordinator, &key, 401);
}

#[test]
fn a_recovery_is_refused_beside_a_newer_log_and_works_on_its_machine() {
    let ([mut first, mut second, mut third], key) = three_with_key();
    back_up(&second);
    revoke(&first, &key);
    third.kill();
    stop_and_restore(&mut second);

    // Without --yes: on a busy machine the others may answer too late, and count as lost.
    let refusal = format!("coordinator 1 at {} has a newer log", first.quic());
    eventually("it is refused", SOON, || second.pomona(&RECOVER[..2]).2.contains(&refusal));

    second.start_coordinator();
    let remedy = Doctor.shows(&first, WAITS).commands();
    assert_eq!(remedy[1..], ["pomona down", "pomona coordinator recover"]);
    first.stop();
    run(&mut first, &remedy[2]);
    first.start_coordinator();

    eventually("it leads alone", SOON, || leads(&first) && voters(&first) == [1]);
    assert_eq!(status_of_key(first.coordinator, &key), 401);
    await_status("the restored one refuses all requests", second.coordinator, &key, 503);
}

#[test]
fn a_removed_coordinator_that_returns_keeps_no_restored_one_from_catching_up() {
    let ([mut first, mut second, mut third], key) = three_with_key();
    back_up(&second);
    third.stop();
    run(&mut first, "pomona coordinator remove 3");
    let _fourth = add_coordinator(&first);
    eventually("three vote again", SOON, || voters(&first) == [1, 2, 4]);
    revoke(&first, &key);

    third.start_coordinator();
    STATUS.shows(&third, REMOVAL_WARNING);

    stop_and_restore(&mut second);
    second.start_coordinator();
    await_status("the restored one refuses the revoked key", second.coordinator, &key, 401);
}

#[test]
fn doctor_names_replicas_that_differ_until_the_wrong_ones_are_removed() {
    let ([mut right, mut emptied, mut lagging], key) = three_with_key();
    lagging.stop();
    revoke(&right, &key);
    for _ in 0..10 {
        right.json(&["token", "create"]);
    }
    assert!(!right.pomona(&["--json", "doctor"]).1.contains(DIFFERS), "one that is off does not differ");
    emptied.stop();
    right.stop();

    // Version 0.8.0 gave such a coordinator new databases, as at a first start.
    Loss::WholeFolder.inflict(&emptied);
    fs::remove_file(emptied.path("cluster/has-run")).unwrap();
    fs::write(emptied.path("cluster/new"), "").unwrap();
    emptied.start_coordinator();
    lagging.start_coordinator();
    eventually("the lagging one leads", SOON, || lagging.pomona(&["token", "create"]).0);

    right.start_coordinator();
    // The former leader is still ahead of the new one's log.
    fails_doctor(&right, "at the same log index");
    eventually("the former leader follows", SOON, || {
        lagging.pomona(&["token", "create"]);
        right.pomona(&["status"]).1.contains(DIFFERS)
    });
    let warning = fails_doctor(&right, DIFFERS);
    for wrong in [&emptied, &lagging] {
        fails_doctor(wrong, "than coordinator");
        Dashboard.shows(wrong, "coordinator 1 (");
    }

    let remedy = warning.commands();
    assert!(
        run(&mut lagging, &remedy[0]).contains("leaver") && !run(&mut right, &remedy[0]).contains("leaver")
    );
    assert_eq!(remedy[4..6], ["pomona down", "pomona coordinator recover"]);
    for machine in [&mut right, &mut emptied, &mut lagging] {
        machine.stop();
    }
    run(&mut right, &remedy[5]);
    right.start_coordinator();
    eventually("it leads alone", SOON, || leads(&right) && voters(&right) == [1]);

    lagging.start_coordinator();
    await_status("a wrong one refuses all requests", lagging.coordinator, &key, 503);
    lagging.stop();

    let new = add_coordinator(&right);
    eventually("the new one follows", SOON, || right.json(&["coordinator", "list"])[1]["behind"] == 0);
    await_status("the new one refuses the revoked key", new.coordinator, &key, 401);
    warning.goes(&right);
}
