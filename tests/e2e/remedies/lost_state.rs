//! Coordinators whose databases are missing, empty or damaged.

use std::fs;

use pomona_tests::batches::{create_key, files_in};
use pomona_tests::databases::{Loss, refused_start};
use pomona_tests::{Machine, SOON, eventually, greedy, post_to};

use super::copies::{await_status, restored};
use super::warning::View::Doctor;
use super::warning::{STATUS, machine, run};
use crate::coordinators::{add_coordinator, founder, leads, voters};
use crate::sleep::seen;

const LOST: &str = "has lost its state";

/// The only coordinator, with a node of that name beside it.
fn with_node(name: &str) -> Machine {
    let mut first = machine();
    first.set("POMONA_NODE_NAME", name);
    first.start_up("echo");
    STATUS.shows(&first, "1 of 1 connected");
    first
}

fn has_connected(at: &Machine, name: &str, id: &str) -> bool {
    let node = seen(at, name);
    node["connected"] == true && node["id"] == id
}

#[test]
fn a_coordinator_that_has_lost_its_databases_does_not_start_and_is_replaced() {
    let mut first = with_node("studio");
    let (second, _third) = (add_coordinator(&first), add_coordinator(&first));
    eventually("all three vote", SOON, || voters(&first) == [1, 2, 3] && voters(&second) == [1, 2, 3]);
    let (key, node) = (create_key(&first, "leaver", &[]), first.node_id());
    first.stop();
    eventually("the key is revoked", SOON, || {
        second.pomona(&["key", "revoke", "leaver"]);
        second.pomona(&["--json", "key", "list"]).1.trim() == "[]"
    });

    for loss in Loss::ALL {
        loss.inflict(&first);
        assert!(refused_start(&mut first).contains("coordinator remove 1"), "{loss:?}");

        let (is_recovered, _, errors) = first.pomona(&["coordinator", "recover", "--yes"]);
        assert!(!is_recovered && errors.contains(LOST), "{loss:?}: {errors}");
    }
    let remedy = Doctor.shows(&first, LOST).commands();
    assert_eq!(STATUS.shows(&first, LOST).commands(), remedy);

    let token = second.json(&["coordinator", "add"])["token"].as_str().unwrap().to_owned();
    let join = ["join", &token, "--coordinator", &second.quic()];
    let (has_joined, _, errors) = first.pomona(&join);
    assert!(!has_joined && errors.contains(&remedy[0]) && first.path("cluster/ca.key").exists(), "{errors}");

    std::fs::create_dir_all(first.path("blobs/coordinator")).unwrap();
    std::fs::write(first.path("blobs/coordinator/last-copy"), "salaries").unwrap();
    let mut second = second;
    run(&mut second, &remedy[0]);
    run(&mut first, &remedy[2]);
    eventually("it joins again", SOON, || first.pomona(&join).0);
    first.start_up("echo");

    eventually("it votes under a new number", SOON, || voters(&first) == [2, 3, 4]);
    eventually("its node is the same", SOON, || has_connected(&first, "studio", &node));
    await_status("it refuses the revoked key", first.coordinator, &key, 401);
    await_status("its node refuses the revoked key", first.node, &key, 401);

    let kept = files_in(&first, "").into_keys().find(|file| file.ends_with("last-copy")).unwrap();
    assert!(kept.with_file_name("CACHEDIR.TAG").exists() && first.path("blobs/CACHEDIR.TAG").exists());
    first.stop();
    assert!(first.pomona(&["uninstall", "--yes"]).0 && !kept.exists());
}

#[test]
fn the_only_coordinator_that_has_lost_its_databases_is_restored_in_place() {
    let mut only = with_node("desk");
    let (key, node) = (create_key(&only, "team", &[]), only.node_id());
    let backup = only.path("monday.backup");
    only.json(&["backup", backup.to_str().unwrap()]);
    eventually("it knows that it is alone", SOON, || {
        fs::read_to_string(only.path("cluster/has-run")).is_ok_and(|marker| marker == "alone")
    });
    only.stop();

    Loss::MissingState.inflict(&only);
    assert!(!refused_start(&mut only).contains("coordinator remove"));
    let warning = Doctor.shows(&only, LOST);
    // The last command only bridges the time until the restore.
    for command in warning.commands().iter().filter(|command| *command != "pomona node") {
        run(&mut only, &command.replace("FILE", backup.to_str().unwrap()));
    }
    only.start_up("echo");

    warning.goes(&only);
    await_status("its key works again", only.coordinator, &key, 200);
    eventually("its node is the same", SOON, || has_connected(&only, "desk", &node));
}

#[test]
fn a_lone_mac_without_a_backup_keeps_its_models() {
    let answers = |at: &Machine| post_to(at.node, "/v1/chat/completions", &greedy("Hi", 1)).0 == 200;
    let mut only = machine();
    only.pull_model();
    only.start_up("echo");
    eventually("it answers", SOON, || answers(&only));
    only.stop();

    Loss::DamagedState.inflict(&only);
    let error = refused_start(&mut only);
    let (_, advice) = error.split_once("Without a backup").unwrap();
    for folder in advice.split(' ').filter(|word| word.starts_with('/')) {
        fs::rename(folder, format!("{folder}.away")).unwrap();
    }

    only.start_up("echo");
    eventually("its model answers again", SOON, || answers(&only));
}

#[test]
fn older_folders_and_backups_start_but_never_without_their_databases() {
    let first = founder();
    let mut second = machine();
    second.join(&first, &["coordinator", "add"]);
    let assert_not_recovered = |why: &str| {
        let (is_recovered, _, errors) = second.pomona(&["coordinator", "recover", "--yes"]);
        assert!(!is_recovered && errors.contains(why), "{errors}");
    };
    assert_not_recovered("nothing was changed");

    // Versions up to 0.7.0 join without this file.
    fs::remove_file(second.path("cluster/new")).unwrap();
    assert_not_recovered(LOST);

    second.start_coordinator();
    eventually("the second is a member", SOON, || first.json(&["coordinator", "list"])[1]["behind"] == 0);
    second.stop();

    // An update's rollback to 0.8.0 deletes both markers.
    let forget_markers = |machine: &Machine| {
        for marker in ["cluster/has-run", "coordinator/marker"] {
            fs::remove_file(machine.path(marker)).unwrap();
        }
    };
    forget_markers(&second);
    second.start_coordinator();
    eventually("it takes commands", SOON, || second.pomona(&["token", "create"]).0 && leads(&first));
    second.stop();

    forget_markers(&second);
    let backup = second.path("older.backup");
    second.json(&["backup", backup.to_str().unwrap()]);
    for machine in [&mut restored(&backup), &mut second] {
        Loss::WholeFolder.inflict(machine);
        assert!(refused_start(machine).contains("log.redb is missing"));
    }
}
