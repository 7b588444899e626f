//! A withdrawal names the machines that it has not reached, and a restore does not undo it.

use pomona_tests::{MODEL, Machine, SOON, agent, eventually};
use serde_json::{Value, json};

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

#[test]
fn a_mac_that_cannot_save_a_revocation_confirms_none_and_needs_attention_until_it_can() {
    let office = office();
    let laptop = admit(Machine::empty(), &office, ("air", "laptop"), "none");
    let key = create(&office, "leaver");
    let file = laptop.path("node/keys");
    let has_key = || std::fs::read_to_string(&file).map(|text| text.contains("leaver")).ok();
    eventually("it has saved the key", SOON, || has_key() == Some(true));
    let is_named = |at: &Machine, view| printed(at, &[view]).contains("air cannot save the API keys");
    assert!(!is_named(&office, "status"));

    // No file can take the place of a folder, also for root.
    eventually("its file is blocked", SOON, || {
        let _ = std::fs::remove_file(&file);
        std::fs::create_dir(&file).is_ok()
    });
    assert!(printed(&office, &["key", "revoke", "leaver"]).contains("the cluster: air"));
    eventually("it refuses the key, and is named", SOON, || {
        !admits(laptop.node, &key) && is_named(&office, "status") && is_named(&laptop, "doctor")
    });

    std::fs::remove_dir(&file).unwrap();
    eventually("it saves by itself", SOON, || has_key() == Some(false) && !is_named(&office, "status"));
}

fn lose_and_restore(office: &mut Machine, backup: &str) {
    office.stop();
    for folder in ["cluster", "coordinator"] {
        std::fs::remove_dir_all(office.path(folder)).unwrap();
    }
    office.json(&["restore", backup]);
}

fn has_operator(at: &Machine) -> bool {
    at.json(&["operator", "list"]).to_string().contains("anna")
}

#[test]
fn a_recovery_ends_graces_and_grants_only_after_a_restore() {
    let mut office = office();
    let _air = admit(Machine::empty(), &office, ("air", "laptop"), "none");
    office.json(&["operator", "add", "anna", "--node", "air"]);
    let old = create(&office, "app");
    let new =
        office.json(&["key", "rotate", "app", "--grace-hours", "720"])["key"].as_str().unwrap().to_owned();
    let backup = office.path("monday.backup").to_string_lossy().into_owned();
    office.json(&["backup", &backup]);
    let recover = |office: &mut Machine| {
        let (is_done, said, errors) = office.pomona(&["coordinator", "recover", "--yes"]);
        assert!(is_done, "{errors}");
        office.start_coordinator();
        eventually("it leads", SOON, || office.pomona(&["token", "create"]).0);
        said
    };

    office.stop();
    assert!(!recover(&mut office).contains("operator"));
    assert!(has_operator(&office) && admits(office.coordinator, &old));

    lose_and_restore(&mut office, &backup);
    let said = recover(&mut office);
    assert!(!has_operator(&office) && said.contains("app"), "{said}");
    assert_eq!([&old, &new].map(|key| admits(office.coordinator, key)), [false, true]);
    let remedy = said.lines().find_map(|line| line.trim().strip_prefix("pomona ")).unwrap();
    assert!(office.pomona(&Vec::from_iter(remedy.split(' '))).0 && has_operator(&office));

    // An only coordinator also starts without a recovery.
    lose_and_restore(&mut office, &backup);
    office.start_coordinator();
    eventually("the grant ends", SOON, || office.pomona(&["token", "create"]).0 && !has_operator(&office));
}

#[test]
fn a_member_that_joined_after_the_backup_repeats_ended_secrets_and_marks_of_privacy() {
    let mut office = office();
    let mini = Machine::empty();
    mini.pull_model();
    let mut mini = admit(mini, &office, ("mini", "rack"), "echo");
    eventually("the model is listed", SOON, || office.json(&["status"])["models"] != json!([]));
    let [twice, legal, stayer] = ["twice", "legal", "stayer"].map(|name| create(&office, name));
    mini.stop();
    let backup = office.path("monday.backup").to_string_lossy().into_owned();
    office.json(&["backup", &backup]);

    for hours in ["720", "0"] {
        office.json(&["key", "rotate", "twice", "--grace-hours", hours]);
    }
    office.json(&["key", "change", "legal", "--private"]);
    office.json(&["cloud", "private", MODEL]);
    let mut late = admit(Machine::empty(), &office, ("late", "laptop"), "none");
    eventually("it has saved all", SOON, || {
        let saved = std::fs::read_to_string(late.path("node/keys")).unwrap_or_default();
        ["twice", "legal", "stayer", MODEL].iter().all(|name| saved.contains(name))
    });
    late.stop();
    lose_and_restore(&mut office, &backup);
    assert!(office.pomona(&["coordinator", "recover", "--yes"]).0);
    office.start_coordinator();
    let marks = |office: &Machine| {
        let keys = office.json(&["key", "list"]);
        let private = keys.as_array().unwrap().iter().filter(|key| key["terms"]["private"] == true);
        let models =
            office.admin("GET", "/admin/v1/clouds", &Value::Null).unwrap().1["private_models"].clone();
        json!([private.map(|key| key["name"].clone()).collect::<Value>(), models])
    };

    mini.start_node("echo");
    wait_until_connected(&office, "mini", true);
    assert!(
        marks(&office) == json!([[], []]) && admits(office.coordinator, &twice),
        "an older list changes nothing"
    );
    late.start_node("none");
    eventually("all are repeated", SOON, || {
        marks(&office) == json!([["legal"], [MODEL]]) && !admits(office.coordinator, &twice)
    });
    assert!(admits(office.coordinator, &legal) && admits(office.coordinator, &stayer));

    let renewed = office.json(&["key", "rotate", "twice"])["key"].as_str().unwrap().to_owned();
    office.json(&["cloud", "private", MODEL, "--no"]);
    eventually("the members follow", SOON, || admits(late.node, &renewed) && admits(mini.node, &renewed));
    assert!(marks(&office) == json!([["legal"], []]) && admits(office.coordinator, &renewed));
}
