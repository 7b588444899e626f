//! A withdrawal names the machines that it has not reached, and a restore does not undo it.

use pomona_tests::{Machine, SOON, agent, eventually};

use super::{admit, office, printed, wait_until_connected};

fn create(office: &Machine, name: &str) -> String {
    office.json(&["key", "create", name])["key"].as_str().unwrap().to_owned()
}

fn admits(port: u16, key: &str) -> bool {
    let request = agent().get(format!("http://127.0.0.1:{port}/v1/models")).header("x-api-key", key);
    request.call().unwrap().status() != 401
}

#[test]
fn a_withdrawal_names_a_frozen_mac_and_an_absent_laptop_and_no_other() {
    let office = office();
    let [frozen, mut laptop, mut rented] = [("frozen", "rack"), ("air", "laptop"), ("hired", "rented")]
        .map(|member| admit(Machine::empty(), &office, member, "none"));
    let key = create(&office, "leaver");
    eventually("it knows the key", SOON, || admits(frozen.node, &key));
    // A busy host may take longer than the command waits.
    let mut limits = 1..;
    eventually("all confirm a change", SOON, || {
        let limit = format!("rpm={}", limits.next().unwrap());
        !printed(&office, &["key", "change", "leaver", "--limit", &limit]).contains("warning")
    });

    rented.stop();
    laptop.stop();
    wait_until_connected(&office, "air", false);
    frozen.signal("STOP");
    for command in
        ["key change leaver --class batch", "key rotate leaver --grace-hours 0", "key revoke leaver"]
    {
        let (is_done, _, errors) = office.pomona(&Vec::from_iter(command.split(' ')));
        let names =
            Vec::from_iter(errors.lines().filter_map(|line| Some(line.split_once("the cluster: ")?.1)));
        assert!(is_done && names == ["frozen", "air"], "{command}: {errors}");
    }
    frozen.signal("CONT");
    eventually("the revocation arrives", SOON, || !admits(frozen.node, &key));
}

#[test]
fn a_restore_keeps_the_security_settings_and_the_withdrawals_that_a_member_knows() {
    let mut office = Machine::empty();
    office.set("POMONA_REQUIRE_KEYS", "true");
    office.start_coordinator();
    eventually("it leads", SOON, || office.json(&["status"])["raft"]["leads"] == true);
    let mini = admit(Machine::empty(), &office, ("mini", "rack"), "none");
    let mut early = admit(Machine::empty(), &office, ("early", "laptop"), "none");
    // This member's list lacks all keys, and is older than the backup.
    early.stop();
    let [leaver, leaked, stayer] = ["leaver", "leaked", "stayer"].map(|name| create(&office, name));
    eventually("the mini knows the keys", SOON, || admits(mini.node, &stayer));
    let folder = tempfile::tempdir().unwrap();
    let backup = folder.path().join("backup.zip").to_string_lossy().into_owned();
    office.json(&["backup", &backup]);

    office.json(&["key", "revoke", "leaver"]);
    office.json(&["key", "rotate", "leaked", "--grace-hours", "0"]);
    eventually("the mini knows of both", SOON, || !admits(mini.node, &leaver) && !admits(mini.node, &leaked));
    office.stop();
    for folder in ["cluster", "coordinator"] {
        std::fs::remove_dir_all(office.path(folder)).unwrap();
    }
    office.set("POMONA_REQUIRE_KEYS", "");
    office.json(&["restore", &backup]);
    office.start_coordinator();
    early.start_node("none");
    wait_until_connected(&office, "early", true);

    eventually("both are withdrawn again", SOON, || {
        let audit = printed(&office, &["audit"]);
        audit.matches("node:mini").count() == 2 && admits(early.node, &stayer)
    });
    assert_eq!(
        [&leaver, &leaked, "", &stayer].map(|key| admits(office.coordinator, key)),
        [false, false, false, true]
    );
}
