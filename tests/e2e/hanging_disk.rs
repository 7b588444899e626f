//! A laptop's node has one thread, and goes on while its disk hangs.

use std::fs;
use std::process::Command;

use pomona_tests::{Machine, SOON, eventually, root};
use serde_json::json;

use crate::idle_laptop::{answering, dormant, pass_time, team_with};
use crate::sleep::wait_for_reports;

const HANG_WHILE: &str = "disk-hangs";
const HUNG: &str = "hung-calls";

fn give_hanging_disk(machine: &mut Machine) {
    let library = machine.path("hangs.so");
    let mut compiler = Command::new("cc");
    compiler
        .args(["-shared", "-fPIC", "-o"])
        .arg(&library)
        .arg(root().join("tests/src/hanging_disk/hangs.c"));
    assert!(compiler.status().unwrap().success());

    for (name, file) in [("LD_PRELOAD", "hangs.so"), ("HANG_WHILE", HANG_WHILE), ("HUNG", HUNG)] {
        machine.set(name, machine.path(file).display().to_string());
    }
}

fn hung_calls(machine: &Machine) -> usize {
    fs::read_to_string(machine.path(HUNG)).unwrap_or_default().lines().count()
}

#[test]
fn a_laptop_wakes_its_model_and_keeps_its_sessions_while_every_sync_hangs() {
    let (mut mini, laptop) = team_with(&["m"], "echo", give_hanging_disk);
    pass_time(&mini, &laptop, 31);
    eventually("it is dormant", SOON, || dormant(&laptop) == json!(["m"]));

    fs::write(laptop.path(HANG_WHILE), "").unwrap();
    assert_eq!(answering(laptop.node), laptop.node_id());
    eventually("a sync hangs", SOON, || hung_calls(&laptop) > 0);

    // A new session brings the lease, the addresses and a certificate.
    mini.stop();
    mini.start_up("echo");
    wait_for_reports(&mini, "laptop", 3);
    assert_eq!(answering(laptop.node), laptop.node_id());
    fs::remove_file(laptop.path(HANG_WHILE)).unwrap();
}

#[test]
fn a_laptop_reports_and_answers_while_its_models_folder_hangs() {
    let (mini, laptop) = team_with(&["m"], "echo", |laptop| {
        give_hanging_disk(laptop);
        laptop.set("HANG_MODELS", "1");
    });
    // The first request reads the tokenizer.
    answering(laptop.node);

    fs::write(laptop.path(HANG_WHILE), "").unwrap();
    eventually("the scan hangs", SOON, || hung_calls(&laptop) > 0);
    // Longer than the interval at which the free space is sent.
    wait_for_reports(&mini, "laptop", 12);
    assert_eq!(answering(laptop.node), laptop.node_id());
    fs::remove_file(laptop.path(HANG_WHILE)).unwrap();
}
