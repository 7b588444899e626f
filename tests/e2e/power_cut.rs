//! What a command has reported as done is on the disk, and a power cut before that leaves the earlier state.

use std::fs;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use pomona_tests::power_cut::Disk;
use pomona_tests::{Machine, SOON, eventually, greedy, model_folder, post_to};
use serde_json::json;

const NOTHING: [PathBuf; 0] = [];
/// More than any command here makes.
const MAX_SYNCS: usize = 100;

fn pull(machine: &Machine, version: usize) -> Command {
    let source = machine.path("source");
    model_folder::write(&source, version);
    machine.command(&["pull", source.to_str().unwrap(), "--name", "m"])
}

/// Whether the command has ended well. False if it was cut.
#[track_caller]
fn completes(command: &mut Command) -> bool {
    let output = command.output().unwrap();
    assert!(output.status.code().is_none_or(|code| code == 0), "{output:?}");
    output.status.success()
}

fn answers(machine: &Machine) -> bool {
    let mut body = greedy("Hi", 1);
    body["model"] = json!("m");
    post_to(machine.coordinator, "/v1/chat/completions", &body).0 == 200
}

#[test]
fn a_pull_that_is_cut_at_any_sync_leaves_one_version_whole() {
    let (disk, machine) = (Disk::build(), Machine::empty());
    let stored = machine.path("node/models/m");
    let digests = || machine.json(&["model", "list"])[0]["digests"].clone();
    let versions = [1, 0].map(|version| {
        assert!(completes(disk.watch(&mut pull(&machine, version))));
        digests()
    });
    assert_ne!(versions[0], versions[1]);
    let whole = (1..MAX_SYNCS).find(|sync| {
        let is_done = completes(disk.watch(&mut pull(&machine, 1)).env("CUT_AT", sync.to_string()));
        disk.lose_contents(&machine.path("node/models"));
        assert!(versions.contains(&digests()), "cut at sync {sync}");
        is_done
    });
    assert!(whole.is_some_and(|sync| sync > 5), "{whole:?}");
    assert_eq!((digests(), disk.at_risk(&stored)), (versions[0].clone(), vec![]));

    // A cut between the two renames.
    pomona_common::durable::rename(&stored, &machine.path("node/models/.m.replaced")).unwrap();
    assert_eq!(digests(), versions[0]);
}

#[test]
fn a_first_start_that_is_cut_gives_one_rack_node() {
    // In the creation of each database, and between the node's admission and its role.
    let moments = [("/log.", "."), ("/state.", "."), ("/log.", "coordinator/rack-role-due")];
    for (file, after) in moments {
        let (disk, mut mini) = (Disk::build(), Machine::empty());
        assert!(completes(&mut pull(&mini, 0)));
        let mut up = mini.command(&["up"]);
        disk.watch(&mut up).env("POMONA_ENGINE", "echo").stderr(Stdio::null());
        up.env("CUT_AT", "1").env("CUT_IN", file).env("CUT_AFTER", mini.path(after));
        let mut up = up.stdout(Stdio::null()).spawn().unwrap();
        let began = std::time::Instant::now();
        while up.try_wait().unwrap().is_none() && began.elapsed() < SOON {
            std::thread::sleep(std::time::Duration::from_millis(20));
        }
        let was_cut = up.try_wait().unwrap().is_some();
        up.kill().unwrap();
        assert!(up.wait().unwrap().code().is_none() && was_cut, "{file} {after}");
        let id = mini.path("node/id");
        assert!(!id.exists() || disk.at_risk(&id).is_empty());

        mini.start_up("echo");
        eventually("it answers", SOON, || answers(&mini));
        let nodes = mini.json(&["nodes"]);
        let roles: Vec<_> = nodes.as_array().unwrap().iter().map(|node| &node["role"]).collect();
        assert_eq!(roles, ["rack"], "{file} {after}");
        assert!(!mini.path("coordinator/rack-role-due").exists());
    }
}

#[test]
fn a_served_update_a_join_a_setting_a_backup_and_its_restore_are_on_the_disk() {
    let (disk, mut mini) = (Disk::build(), Machine::empty());
    assert!(completes(&mut pull(&mini, 0)));
    for (name, value) in disk.variables() {
        mini.set(name, value);
    }
    mini.start_up("echo");
    eventually("it answers", SOON, || answers(&mini));
    assert!(completes(&mut pull(&mini, 1)));
    assert_eq!(disk.at_risk(&mini.path("node/models/m")), NOTHING);

    let mut node = Machine::empty();
    for (name, value) in disk.variables() {
        node.set(name, value);
    }
    node.join(&mini, &["token", "create"]);
    assert_eq!(disk.at_risk(&node.path("node/membership")), NOTHING);
    assert!(completes(&mut node.command(&["config", "set", "node.name", "desk"])));
    assert_eq!(disk.at_risk(&node.path("config.toml")), NOTHING);

    let (backup, spare) = (node.path("backup"), Machine::empty());
    assert!(completes(&mut mini.command(&["backup", backup.to_str().unwrap()])));
    assert_eq!(disk.at_risk(&backup), NOTHING);
    assert!(completes(disk.watch(&mut spare.command(&["restore", backup.to_str().unwrap()]))));
    for name in ["cluster", "coordinator", "node/id"] {
        assert_eq!(disk.at_risk(&spare.path(name)), NOTHING);
    }
    assert_eq!(fs::read_to_string(spare.path("node/id")).unwrap(), mini.node_id());
}
