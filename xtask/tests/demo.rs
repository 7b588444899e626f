//! `cargo xtask demo` as its user starts it, on the echo engine.
#![allow(clippy::unwrap_used, reason = "a test")]

use std::fs;
use std::io::{BufRead, BufReader};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};

use pomona_rig::Process;

/// The demo with a home and a temporary folder of its own, and the variables of an installed Pomona.
fn demo(home: &Path) -> Command {
    assert!(std::env::var_os("POMONA_TEST_PROGRAMS").is_some(), "run this test through `cargo xtask test`");
    let mut command = Command::new(env!("CARGO_BIN_EXE_xtask"));
    command.args(["demo", "--echo"]).env("TMPDIR", home).env("HOME", home);
    command.env("POMONA_STATE", home.join("installed")).env("POMONA_CONFIG", home.join("installed.toml"));
    // As in a terminal, Ctrl-C then reaches the demo's machines too.
    command.process_group(0).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

/// Returns the demo's output up to the line with this text.
fn read_until(output: &mut impl BufRead, wanted: &str) -> String {
    let mut text = String::new();
    while !text.contains(wanted) {
        assert_ne!(output.read_line(&mut text).unwrap(), 0, "no `{wanted}` in:\n{text}");
    }
    text
}

/// Sends a signal to a process, or to a group if the id is negative. Returns whether any process was there.
fn send(signal: &str, id: i64) -> bool {
    let sent = Command::new("kill").args(["-s", signal, "--", &id.to_string()]).output();
    sent.unwrap().status.success()
}

fn assert_nothing_is_left(demo: &Process, home: &Path) {
    assert_eq!(fs::read_dir(home).unwrap().count(), 0);

    let listed = Command::new("ps").args(["-A", "-o", "pgid=", "-o", "stat=", "-o", "args="]).output();
    let listed = String::from_utf8_lossy(&listed.unwrap().stdout).into_owned();
    let group = format!("{} ", demo.id());
    let of_group = listed.lines().filter_map(|line| line.trim_start().strip_prefix(&group));
    let running: Vec<_> = of_group.filter(|rest| !rest.trim_start().starts_with('Z')).collect();
    assert!(running.is_empty(), "{running:?}");
}

#[test]
#[ignore = "needs the built programs"]
fn the_story_is_told_the_team_keeps_running_and_ctrl_c_leaves_nothing() {
    // A Mac's own temporary folder is too long for the sockets of a folder within it.
    let home = tempfile::tempdir_in("/tmp").unwrap();
    let mut demo = Process::spawn(demo(home.path()).stderr(Stdio::inherit())).unwrap();
    let mut output = BufReader::new(demo.child().stdout.take().unwrap());

    let told = read_until(&mut output, "Ctrl-C");
    for part in [
        "scripted",
        "#secret=",
        "minis at once",
        "has moved to",
        "editor stays",
        "is killed",
        "usage report counts",
    ] {
        assert!(told.contains(part), "no `{part}` in:\n{told}");
    }

    let commands: Vec<_> = told.lines().filter(|line| line.starts_with("  /")).collect();
    assert_eq!(commands.len(), 4, "{told}");
    for command in commands {
        let ended = Command::new("sh").args(["-c", command]).output().unwrap();
        assert!(ended.status.success(), "{command}: {ended:?}");
    }

    assert!(send("INT", -i64::from(demo.id())));
    assert!(demo.child().wait().unwrap().success());
    assert_nothing_is_left(&demo, home.path());
}

#[test]
#[ignore = "needs the built programs"]
fn a_step_that_cannot_happen_fails_the_demo_and_leaves_nothing() {
    let home = tempfile::tempdir_in("/tmp").unwrap();
    let mut demo = Process::spawn(&mut demo(home.path())).unwrap();
    let mut output = BufReader::new(demo.child().stdout.take().unwrap());
    let mut errors = BufReader::new(demo.child().stderr.take().unwrap());
    read_until(&mut output, "Dashboard");

    let folder = fs::read_dir(home.path()).unwrap().next().unwrap().unwrap().path();
    let revoked = Command::new(folder.join("coordinator/pomona")).args(["node", "revoke", "laptop"]).output();
    assert!(revoked.unwrap().status.success());

    read_until(&mut errors, "logs are in");
    assert!(!demo.child().wait().unwrap().success());
    assert_nothing_is_left(&demo, home.path());
}
