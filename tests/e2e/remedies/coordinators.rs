//! Coordinators that are stopped, moved, removed or on a laptop.

use pomona_tests::{Machine, SOON, eventually, free_port, with_battery};

use super::warning::View::{Dashboard, Doctor};
use super::warning::{STATUS, machine, run};
use crate::coordinators::voters;

fn added(at: &Machine) -> Machine {
    let mut other = machine();
    other.join(at, &["coordinator", "add"]);
    other.start_coordinator();
    other
}

#[test]
fn stopped_coordinators_start_again_and_one_leaves_a_laptop() {
    let mut laptop = machine();
    laptop.configure(&with_battery(""));
    laptop.start_up("echo");
    let only = Doctor.shows(&laptop, "is a laptop: while it sleeps");
    let (mut second, mut third) = (added(&laptop), added(&laptop));
    eventually("all three vote", SOON, || voters(&laptop) == [1, 2, 3]);

    third.stop();
    let missing = Dashboard.shows(&laptop, "is unreachable");
    for view in [STATUS, Doctor] {
        assert!(view.shows(&laptop, "coordinator 3 (").remedy.contains(&missing.remedy));
    }
    let at_risk = STATUS.shows(&laptop, "one more coordinator");
    assert_eq!(missing.command(), "pomona doctor");
    laptop.stop();
    let no_quorum = STATUS.shows(&second, "no quorum");
    let no_leader = Dashboard.shows(&second, "has no leader");
    let listed = run(&mut second, &no_leader.command());
    let rows = listed.lines().filter(|line| !line.starts_with("warning"));
    assert_eq!(rows.filter(|row| row.contains("unreachable")).count(), 2, "{listed}");
    for stopped in [&mut laptop, &mut third] {
        Doctor.shows(stopped, "it is stopped").follow(stopped);
    }
    for warning in [&no_quorum, &no_leader, &missing, &at_risk] {
        warning.goes(&second);
    }
    eventually("changes are possible", SOON, || laptop.pomona(&["token", "create"]).0);

    let among = Doctor.shows(&laptop, "a laptop is among the coordinators");
    let listed = STATUS.shows(&second, "runs on a laptop");
    assert!(among.command() == listed.command() && among.command() == only.command());
    run(&mut laptop, &among.command());
    listed.goes(&second);
    let removed = Doctor.shows(&laptop, "it was removed from the cluster");
    assert_eq!(STATUS.shows(&laptop, "coordinator was removed").commands(), removed.commands());
    removed.follow_all(&mut laptop);
    among.goes(&laptop);
    only.goes(&laptop);
}

#[test]
fn a_removed_node_whose_machine_became_a_coordinator_returns() {
    let mut desk = machine();
    desk.start_coordinator();
    STATUS.shows(&desk, "coordinator 1 leads");
    let mut mini = machine();
    mini.join(&desk, &["token", "create"]);
    mini.join(&desk, &["coordinator", "add"]);
    mini.start_up("echo");
    STATUS.shows(&desk, "1 of 1 connected");

    let (_, advice, errors) = desk.pomona(&["node", "remove", mini.node_id().trim(), "--yes"]);
    assert!(advice.contains("`pomona doctor`"), "{advice}{errors}");
    Doctor.shows(&mini, "is revoked for good").follow_all(&mut mini);
    STATUS.shows(&desk, "1 of 1 connected");
}

#[test]
fn a_node_follows_its_coordinator_to_another_address() {
    let mut desk = machine();
    desk.start_coordinator();
    STATUS.shows(&desk, "coordinator 1 leads");
    let mut laptop = machine();
    laptop.join(&desk, &["token", "create"]);
    laptop.start_node("echo");
    STATUS.shows(&laptop, "1 of 1 connected");

    let moved = format!("127.0.0.1:{}", free_port());
    desk.stop();
    desk.set("POMONA_QUIC", &moved);
    desk.start_coordinator();
    let away = Doctor.shows(&laptop, "no coordinator responds");
    run(&mut laptop, &away.command().replace("HOST:PORT", &moved));
    STATUS.shows(&laptop, "1 of 1 connected");
}

#[test]
fn a_dialled_node_is_found_at_another_address() {
    let (mut desk, mut hosted) = (machine(), machine());
    desk.start_coordinator();
    STATUS.shows(&desk, "coordinator 1 leads");
    let address = format!("127.0.0.1:{}", free_port());
    let token = desk.json(&["token", "create", "--name", "hosted", "--dial", &address]);
    hosted.json(&["join", token["token"].as_str().unwrap(), &format!("--dial-back={address}")]);
    desk.json(&["node", "dial", "hosted", &format!("127.0.0.1:{}", free_port())]);
    crate::dial_back::start_without_addresses(&mut hosted);
    let undialled = Doctor.shows(&hosted, "they dial this machine");
    let command = undialled.command().replace("NODE", "hosted");
    run(&mut desk, &command.replace("HOST", &address));
    undialled.goes(&hosted);
}

/// A sparse file of no records, in a month that the test does not read.
fn fill_ledger(at: &Machine, month: &str, bytes: u64) {
    let folder = at.path(&format!("coordinator/ledger/{month}"));
    std::fs::create_dir_all(&folder).unwrap();
    std::fs::File::create(folder.join("00000001.jsonl")).unwrap().set_len(bytes).unwrap();
}

#[test]
fn old_months_keep_their_sums_at_the_limit_and_an_archive_keeps_their_requests() {
    let mut office = machine();
    office.start_coordinator();
    eventually("it leads", SOON, || crate::coordinators::leads(&office));
    let file = |month: &str| office.path(&format!("coordinator/ledger/{month}/00000001.jsonl"));
    for (month, at_ms) in [("1970-01", 0_u64), ("1970-02", 3_000_000_000), ("1970-03", 6_000_000_000)] {
        let record =
            format!(r#"{{"at_ms":{at_ms},"model":"m","class":"batch","outcome":"left","answers":[]}}"#);
        fill_ledger(&office, month, 0);
        std::fs::write(file(month), record + "\n").unwrap();
    }
    let total = || office.json(&["report", "--month", "1970-01"])["total"].take();
    let requests = || office.pomona(&["report", "--month", "1970-01", "--table", "requests"]).2;
    let before = total();
    assert_eq!(before[0]["requests"], 1);
    assert!(!office.pomona(&["status"]).1.contains("ledger"));

    fill_ledger(&office, "2099-01", 8 << 30);
    eventually("the oldest month is compacted", SOON, || !file("1970-01").exists());
    assert_eq!(total(), before);
    assert!(file("1970-02").exists() && requests().contains("only the sums of 1970-01"));
    assert!(office.pomona(&["report", "--month", "1970-01"]).1.contains("only this month's sums"));

    std::fs::remove_file(file("2099-01")).unwrap();
    let mut unpack = std::process::Command::new("sh");
    unpack.args(["-ec", "gzip -dc requests-*.jsonl.gz > 00000001.jsonl"]);
    assert!(unpack.current_dir(office.path("coordinator/ledger/1970-01")).status().unwrap().success());
    assert_eq!(total(), before);
    assert!(!requests().contains("only the sums"));
}

#[test]
fn a_full_ledger_is_named_until_its_newest_months_are_moved() {
    let mut office = machine();
    office.start_coordinator();
    eventually("it leads", SOON, || crate::coordinators::leads(&office));
    let month = pomona_ledger::Month::of(std::time::UNIX_EPOCH.elapsed().unwrap().as_secs()).to_string();
    let is_full = |at: &Machine| {
        let (_, out, errors) = at.pomona(&["report", "--month", "2020-03"]);
        (out + &errors).contains("the ledger is full")
    };

    fill_ledger(&office, &month, 8 << 30);
    assert!(is_full(&office));
    Doctor.shows(&office, "is full, so reports lack new usage");
    let warning = STATUS.shows(&office, "is full, so reports lack new usage");

    std::fs::rename(office.path(&format!("coordinator/ledger/{month}")), office.path(&month)).unwrap();
    assert!(!is_full(&office));
    warning.goes(&office);
}
