//! An interrupted pull, a lost cancellation and a wrong clock leave no pin, no bytes and no loaded model behind.

use std::fs;
use std::time::UNIX_EPOCH;

use pomona_tests::{Machine, SOON, eventually, post_to};
use serde_json::{Value, json};

use crate::coordinators::leads;
use crate::idle_laptop::pull;
use crate::sleep::{seen, wait_for_reports};

const YEAR_S: i64 = 365 * 86_400;

fn start(mini: &mut Machine) {
    mini.start_up("echo");
    eventually("it lists the model", SOON, || leads(mini) && mini.pomona(&["plan", "explain", "m"]).0);
}

fn add_laptop(mini: &Machine, is_on_battery: bool) -> Machine {
    let mut laptop = Machine::empty();
    laptop.script_sensors(&json!({ "has_battery": true, "on_battery": is_on_battery }));
    laptop.join(mini, &["token", "create", "--role", "laptop", "--name", "laptop"]);
    laptop.start_node("echo");
    eventually("it reports", SOON, || !seen(mini, "laptop")["report"].is_null());
    laptop
}

fn pins(mini: &Machine, model: &str) -> Value {
    mini.json(&["plan", "explain", model])["policy"]["pins"].clone()
}

#[test]
fn a_restart_during_a_pull_leaves_only_the_operators_pins() {
    let mut mini = Machine::empty();
    ["m", "kept"].into_iter().for_each(|model| pull(&mini, model, 0));
    start(&mut mini);
    let mut laptop = add_laptop(&mini, true);
    mini.json(&["model", "place", "kept", "--pin", "laptop"]);

    // The battery holds the copy back until after the restart.
    let (_, begun) =
        mini.admin("POST", "/admin/v1/pulls", &json!({ "model": "m", "nodes": ["laptop"] })).unwrap();
    eventually("the copy waits", SOON, || {
        let (_, progress) = mini.admin("POST", "/admin/v1/pulls/progress", &begun).unwrap();
        progress.to_string().contains("on battery")
    });
    mini.stop();
    start(&mut mini);
    assert_eq!(pins(&mini, "m"), json!([]));

    laptop.script_sensors(&json!({ "has_battery": true, "on_battery": false }));
    eventually("it is back", SOON, || !seen(&mini, "laptop")["report"].is_null());
    assert_eq!(mini.json(&["pull", "m", "--node", "laptop"])["nodes"][0]["stage"], "ready");
    assert_eq!([pins(&mini, "m"), pins(&mini, "kept")], [json!([]), json!(["laptop"])]);
}

#[test]
fn a_pull_pins_a_copy_that_the_policy_would_unload() {
    let policies = [("m", "--replicas", "1"), ("pooled", "--pool", "rented")];
    let mut mini = Machine::empty();
    policies.iter().for_each(|(model, ..)| pull(&mini, model, 0));
    start(&mut mini);
    let _laptop = add_laptop(&mini, false);

    for (model, flag, value) in policies {
        mini.json(&["model", "place", model, flag, value]);
        assert_eq!(mini.json(&["pull", model, "--node", "laptop"])["nodes"][0]["stage"], "ready", "{model}");
        assert_eq!(pins(&mini, model), json!(["laptop"]), "{model}");
    }
}

#[test]
fn a_returning_node_deletes_only_the_partial_copy_of_a_removed_model() {
    let mut mini = Machine::empty();
    pull(&mini, "m", 0);
    start(&mut mini);
    let mut laptop = add_laptop(&mini, true);
    laptop.stop();
    let [removed, listed, from_hub] = ["gone.fetch.partial", "m.fetch.partial", "team--new.partial"]
        .map(|folder| laptop.path("node/models").join(folder));
    for folder in [&removed, &listed, &from_hub] {
        fs::create_dir_all(folder).unwrap();
        fs::write(folder.join("model.safetensors"), "half").unwrap();
    }

    laptop.start_node("echo");

    eventually("the removed model's bytes are gone", SOON, || !removed.exists());
    wait_for_reports(&mini, "laptop", 2);
    assert!(listed.exists() && from_hub.exists());
}

fn used_s(mini: &Machine) -> u64 {
    mini.json(&["plan", "explain", "m"])["used_s"].as_u64().unwrap()
}

fn ask(mini: &Machine) {
    let chat = json!({ "model": "m", "max_tokens": 1, "messages": [{ "role": "user", "content": "Hi" }] });
    eventually("it answers", SOON, || post_to(mini.coordinator, "/v1/chat/completions", &chat).0 == 200);
}

fn is_planned(mini: &Machine) -> bool {
    mini.json(&["plan", "explain", "m"])["nodes"][0]["verdict"] == "holds"
}

#[test]
fn a_clock_that_was_ahead_keeps_no_model_loaded() {
    for is_ahead_since_start in [false, true] {
        let mut mini = Machine::with_clocks();
        pull(&mini, "m", 0);
        start(&mut mini);
        mini.json(&["model", "place", "m", "--keep", "2"]);
        eventually("it is unloaded", SOON, || !is_planned(&mini));

        // A process that starts a year ahead would find its certificates expired.
        let ahead_s = if is_ahead_since_start { 25 * 60 } else { YEAR_S };
        let set_clock = |mini: &mut Machine, ahead_s| {
            if is_ahead_since_start {
                mini.stop();
            }
            mini.set_clocks(0, ahead_s);
            if is_ahead_since_start {
                start(mini);
            }
        };
        set_clock(&mut mini, ahead_s);
        eventually("a use is dated by the wrong clock", SOON, || {
            ask(&mini);
            used_s(&mini) > UNIX_EPOCH.elapsed().unwrap().as_secs() + 20 * 60
        });
        set_clock(&mut mini, 0);

        eventually("it is unloaded again", SOON, || !is_planned(&mini));
        ask(&mini);
    }
}

#[test]
fn a_clock_that_is_briefly_behind_ends_no_demand() {
    let mut mini = Machine::with_clocks();
    pull(&mini, "m", 0);
    start(&mut mini);
    ask(&mini);
    eventually("the use is recorded", SOON, || used_s(&mini) > 0);
    let before = used_s(&mini);

    mini.set_clocks(0, -3 * 3600);
    eventually("the jump is named", SOON, || mini.pomona(&["status"]).1.contains("jumped 3 h"));
    wait_for_reports(&mini, mini.json(&["nodes"])[0]["name"].as_str().unwrap(), 3);

    assert!(used_s(&mini) >= before);
}
