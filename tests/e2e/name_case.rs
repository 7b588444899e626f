//! Models whose names differ only in letter case: refused where the disk ignores case, and independent elsewhere.

use std::fs;

use pomona_tests::case_insensitive::Disk;
use pomona_tests::{Machine, SOON, eventually, model_folder};

use crate::updates::version_at;

fn pull(machine: &Machine, name: &str, version: usize) -> (bool, String) {
    let source = machine.path("source");
    model_folder::write(&source, version);
    let (ok, _, errors) = machine.pomona(&["pull", source.to_str().unwrap(), "--name", name]);
    (ok, errors)
}

#[track_caller]
fn store(machine: &Machine, name: &str, version: usize) {
    let (ok, errors) = pull(machine, name, version);
    assert!(ok, "{errors}");
}

fn folders(machine: &Machine) -> Vec<String> {
    let entries = fs::read_dir(machine.path("node/models")).unwrap();
    let mut names: Vec<_> = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

fn await_version(port: u16, name: &str, version: u64) {
    eventually(&format!("{name} answers as version {version}"), SOON, || {
        version_at(port, name) == Some(version)
    });
}

#[test]
#[ignore = "needs root and FUSE"]
fn pull_and_rm_keep_a_model_of_another_spelling_on_a_case_insensitive_disk() {
    let mac = Machine::empty();
    let _disk = Disk::at(&mac.path("node/models"));
    store(&mac, "team/Coder", 0);
    let stored = mac.json(&["model", "list"]);

    for name in ["team/coder", "TEAM/Coder"] {
        let (ok, errors) = pull(&mac, name, 1);
        assert!(!ok && errors.contains("`pomona rm team/Coder`"), "{errors}");
        for command in [&["rm", name][..], &["model", "remove", name]] {
            let (ok, _, errors) = mac.pomona(command);
            assert!(!ok && errors.contains("did you mean `team/Coder`"), "{errors}");
        }
    }
    assert_eq!(folders(&mac), ["team--Coder"]);
    assert_eq!(mac.json(&["model", "list"]), stored);

    store(&mac, "team/Coder", 1);
    store(&mac, "TEAM/writer", 0);
    assert!(mac.pomona(&["rm", "team/Coder"]).0);
    store(&mac, "team/coder", 2);
    assert_eq!(folders(&mac), ["TEAM--writer", "team--coder"]);
}

#[test]
#[ignore = "needs root and FUSE"]
fn copy_and_remote_removal_keep_a_model_of_another_spelling_on_a_case_insensitive_disk() {
    let (mut studio, mut mini) = (Machine::empty(), Machine::empty());
    let _disk = Disk::at(&mini.path("node/models"));
    store(&studio, "team/coder", 0);
    studio.start_up("echo");
    await_version(studio.coordinator, "team/coder", 0);
    store(&mini, "team/Coder", 1);
    mini.join(&studio, &["token", "create", "--role", "rack", "--name", "mini"]);
    mini.start_node("echo");
    eventually("the mini is pinned", SOON, || {
        studio.pomona(&["model", "place", "team/coder", "--pin", "mini"]).0
    });
    eventually("the copy is refused", SOON, || mini.log().contains("would share a folder with `team/Coder`"));

    let (ok, _, errors) = studio.pomona(&["rm", "team/coder", "--node", "mini"]);
    assert_eq!(folders(&mini), ["team--Coder"], "{ok} {errors}");
    await_version(mini.node, "team/Coder", 1);
    mini.stop();
}

/// A Mac's temporary folder cannot hold both.
#[cfg(any(target_os = "linux", clippy))]
#[test]
fn two_spellings_on_a_disk_that_tells_them_apart_are_served_updated_and_removed_separately() {
    let mut machine = Machine::empty();
    store(&machine, "team/Coder", 0);
    store(&machine, "team/coder", 1);
    machine.start_up("echo");
    let port = machine.coordinator;
    await_version(port, "team/Coder", 0);
    await_version(port, "team/coder", 1);

    store(&machine, "team/coder", 2);
    await_version(port, "team/coder", 2);
    await_version(port, "team/Coder", 0);
    let (ok, _, errors) = machine.pomona(&["rm", "team/coder"]);
    assert!(ok, "{errors}");
    eventually("one folder is left", SOON, || folders(&machine) == ["team--Coder"]);
    await_version(port, "team/Coder", 0);
}
