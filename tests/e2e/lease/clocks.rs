//! Wrong clocks: they are named, and delete nothing until they have lasted.

use std::time::Duration;

use pomona_tests::batches::{CHAT, Client, create_key, has_ended, input};
use pomona_tests::{Machine, SOON, eventually, greedy};
use serde_json::{Value, json};

use super::{holds, left, names, rented};
use crate::coordinators::{leads, voters};

const DAY_S: i64 = 86_400;
/// The longest wait of deletions, by the manual.
const HOLD_S: u64 = 15 * 60;
/// Several rounds of the leader, and one of the pruning of files.
const ROUNDS: Duration = Duration::from_secs(3);

fn start(coordinator: &mut Machine) {
    coordinator.start_coordinator();
    eventually("it leads", SOON, || leads(coordinator));
}

/// Whether `status`, `doctor` and the dashboard's list all say this.
fn all_say(machine: &Machine, words: &str) -> bool {
    let (_, attention) = machine.admin("GET", "/admin/v1/attention", &Value::Null).unwrap();
    let prints = |command| machine.pomona(&[command]).1.contains(words);
    attention.to_string().contains(words) && prints("status") && prints("doctor")
}

#[test]
fn wrong_clocks_have_their_own_verdicts() {
    let mut coordinator = Machine::with_clocks();
    start(&mut coordinator);
    let mut mini = Machine::with_clocks();
    mini.join(&coordinator, &["token", "create", "--name", "mini"]);
    let is_connected = |at: &Machine| at.json(&["nodes"])[0]["connected"] == true;
    mini.set_clocks(0, -14 * 60);
    mini.start_node("echo");
    eventually("14 minutes are tolerated", SOON, || is_connected(&coordinator));
    assert!(!coordinator.pomona(&["status"]).1.contains("clock"));

    mini.set_clocks(0, -40 * 60);
    let behind = "the clock of mini is 40 min behind";
    eventually("the node's clock is named", SOON, || all_say(&coordinator, behind));
    coordinator.stop();
    start(&mut coordinator);
    eventually("the node names the clocks", SOON, || {
        let says = |command| mini.pomona(&[command]).1;
        let (status, doctor) = (says("status"), says("doctor"));
        let is_misled = doctor.contains("expired") || doctor.contains("firewall");
        status.contains("differ by more") && doctor.contains("differ by more") && !is_misled
    });
    mini.set_clocks(0, 0);
    eventually("it is back", SOON, || is_connected(&coordinator));

    coordinator.set_clocks(0, 3 * 3600);
    eventually("the jump is named", SOON, || all_say(&coordinator, "jumped 3 h ahead"));
    coordinator.set_clocks(0, 0);
    eventually("the warnings go", SOON, || !coordinator.pomona(&["status"]).1.contains("clock"));
}

#[test]
fn coordinators_on_both_sides_name_a_wrong_clock() {
    let (mut good, mut wrong) = (Machine::with_clocks(), Machine::with_clocks());
    start(&mut good);
    let mut third = Machine::empty();
    for other in [&mut wrong, &mut third] {
        other.join(&good, &["coordinator", "add"]);
        other.start_coordinator();
    }
    eventually("all three vote", SOON, || voters(&good) == [1, 2, 3]);

    wrong.stop();
    assert!(!good.pomona(&["status"]).1.contains("clock"));
    wrong.set_clocks(0, 3600);
    // As when its setting has lasted.
    std::fs::remove_file(wrong.path("clock")).unwrap();
    wrong.start_coordinator();

    eventually("the others name it", SOON, || all_say(&good, "the clocks of coordinator 2 ("));
    eventually("it names them", SOON, || {
        wrong.pomona(&["status"]).1.contains("the clocks of coordinator 1 (")
    });
}

#[test]
fn a_boot_in_the_past_is_named_and_its_correction_deletes_no_file() {
    let mut coordinator = Machine::with_clocks();
    start(&mut coordinator);
    eventually("the clock is recorded", SOON, || coordinator.path("clock").exists());
    coordinator.stop();
    coordinator.set_clocks(0, -400 * DAY_S);
    start(&mut coordinator);
    eventually("the boot is named", SOON, || all_say(&coordinator, "jumped 400 days back"));

    coordinator.set_clocks(HOLD_S, -400 * DAY_S);
    let client = Client { port: coordinator.coordinator, key: "" };
    client.wait_ready();
    let file = format!("/v1/files/{}", client.upload(b"{}\n"));
    let has_file = || client.call("GET", &file, &Value::Null).0 == 200;

    coordinator.set_clocks(HOLD_S, 0);
    assert!(has_file());
    coordinator.set_clocks(2 * HOLD_S, 0);
    std::thread::sleep(ROUNDS);
    assert!(has_file());

    coordinator.set_clocks(31 * DAY_S as u64, 0);
    assert!(!has_file());
}

#[test]
fn a_corrected_clock_ends_no_job_before_its_window() {
    let mut mac = Machine::with_clocks();
    mac.pull_model();
    mac.start_up("echo:1");
    let client = Client { port: mac.coordinator, key: "" };
    client.wait_ready();
    eventually("it answers", SOON, || client.call("POST", CHAT, &greedy("Hi", 1)).0 == 200);
    mac.set_clocks(0, -40 * DAY_S);
    eventually("the jump is named", SOON, || all_say(&mac, "jumped 40 days back"));
    mac.set_clocks(HOLD_S, -40 * DAY_S);
    let job = client.submit(&input((0..5000).map(|line| greedy(&format!("Q{line}"), 8000))));

    for slept_s in [HOLD_S, 2 * HOLD_S] {
        mac.set_clocks(slept_s, 0);
        std::thread::sleep(ROUNDS);
    }
    assert!(!has_ended(&client.batch(&job)));

    mac.set_clocks(8 * DAY_S as u64, 0);
    assert_eq!(client.wait_for(&job, has_ended)["status"], "expired");
}

#[test]
fn a_certificate_expires_only_by_a_clock_that_is_ahead() {
    let mut coordinator = Machine::with_clocks();
    start(&mut coordinator);
    let mini = Machine::with_clocks();
    mini.join(&coordinator, &["token", "create", "--name", "mini"]);
    // No coordinator tells `doctor` that the clocks differ.
    coordinator.stop();
    for (ahead_s, has_expired) in [(-5 * 3600, false), (2 * DAY_S, true)] {
        mini.set_clocks(0, ahead_s);
        let doctor = mini.pomona(&["doctor"]).1;
        assert_eq!(doctor.contains("expired"), has_expired, "{doctor}");
    }
}

#[test]
fn jump_of_the_clock_deletes_nothing_until_it_has_lasted() {
    let mut coordinator = Machine::with_clocks();
    // The file must outlast the key.
    coordinator.admit_guests();
    start(&mut coordinator);
    let machine = rented(&coordinator, "rented", &json!({ "ends_in_s": 48 * 3600 }));
    let (port, key) = (coordinator.coordinator, create_key(&coordinator, "brief", &["--days", "1"]));
    let (client, with_key) = (Client { port, key: "" }, Client { port, key: &key });
    with_key.wait_ready();
    let file = format!("/v1/files/{}", client.upload(b"{}\n"));
    let has_file = || client.call("GET", &file, &Value::Null).0 == 200;

    coordinator.set_clocks(0, 40 * DAY_S);
    assert_eq!(with_key.call("GET", "/v1/batches", &Value::Null).0, 401);
    std::thread::sleep(ROUNDS);
    coordinator.kill();
    start(&mut coordinator);
    std::thread::sleep(ROUNDS);
    coordinator.set_clocks(0, 0);
    eventually("the rented machine is back", SOON, || holds(&coordinator, "rented"));
    assert!(has_file() && !left(&machine).is_empty());

    coordinator.set_clocks(0, 40 * DAY_S);
    eventually("the jump is noticed", SOON, || coordinator.log().matches("the clock jumped").count() == 2);
    coordinator.set_clocks(HOLD_S, 40 * DAY_S);
    eventually("the lease ends", SOON, || names(&coordinator).is_empty());
}
