//! Copies of weights spare laptops.

use pomona_tests::{Machine, SOON, eventually};
use serde_json::json;

use crate::idle_laptop::pull;
use crate::sleep::{seen, wait_for_reports};
use crate::updates::version_at;

fn set_supply(mini: &Machine, laptop: &mut Machine, is_on_battery: bool) {
    laptop.script_sensors(&json!({ "has_battery": true, "on_battery": is_on_battery }));
    wait_for_reports(mini, "laptop", 3);
}

fn stores(machine: &Machine, model: &str) -> bool {
    machine.path("node/models").join(model).exists()
}

#[test]
fn copies_wait_on_battery_and_follow_on_mains() {
    let (mut mini, mut laptop) = (Machine::empty(), Machine::empty());
    for model in ["m", "pinned", "wanted"] {
        pull(&mini, model, 0);
    }
    pull(&laptop, "m", 0);
    mini.start_up("echo");
    laptop.script_sensors(&json!({ "has_battery": true, "on_battery": true }));
    laptop.join(&mini, &["token", "create", "--role", "laptop", "--name", "laptop"]);
    laptop.start_node("echo");
    eventually("the laptop has loaded its model", SOON, || {
        seen(&mini, "laptop")["report"]["engine"]["models"]["m"].is_object()
    });

    pull(&mini, "m", 1);
    mini.json(&["model", "place", "pinned", "--pin", "laptop"]);
    laptop.json(&["pull", "wanted"]);
    wait_for_reports(&mini, "laptop", 3);
    assert_eq!([version_at(mini.node, "m"), version_at(laptop.node, "m")], [Some(1), Some(0)]);
    assert!(stores(&laptop, "wanted") && !stores(&laptop, "pinned"));
    assert_eq!(seen(&mini, "laptop")["report"]["failed"], json!([]));

    let is_named = || {
        [mini.pomona(&["status"]).1, laptop.pomona(&["why"]).1].map(|shown| {
            let shown = Vec::from_iter(shown.split_whitespace()).join(" ");
            shown.contains("laptop still answers with an old version of m") && shown.contains("pomona pull m")
        })
    };
    eventually("`status` and `why` name the old version", SOON, || is_named() == [true; 2]);
    laptop.json(&["pull", "m"]);
    eventually("the owner's pull has brought the update", SOON, || version_at(laptop.node, "m") == Some(1));
    eventually("neither names it", SOON, || is_named() == [false; 2]);
    pull(&mini, "m", 2);
    wait_for_reports(&mini, "laptop", 3);
    assert_eq!(version_at(laptop.node, "m"), Some(1), "the next update waits again");

    set_supply(&mini, &mut laptop, false);
    eventually("both follow on mains", SOON, || {
        stores(&laptop, "pinned") && version_at(laptop.node, "m") == Some(2)
    });
}

#[test]
fn an_update_of_only_the_sampling_defaults_is_named_and_pulled_like_any_other() {
    let (mut mini, mut laptop) = (Machine::empty(), Machine::empty());
    pull(&laptop, "m", 0);
    pull(&mini, "m", 0);
    mini.start_up("echo");
    laptop.script_sensors(&json!({ "has_battery": true, "on_battery": true }));
    laptop.join(&mini, &["token", "create", "--role", "laptop", "--name", "laptop"]);
    laptop.start_node("echo");
    eventually("the laptop has loaded its model", SOON, || {
        seen(&mini, "laptop")["report"]["engine"]["models"]["m"].is_object()
    });

    std::fs::write(mini.path("source/generation_config.json"), r#"{"temperature": 0.9}"#).unwrap();
    pull(&mini, "m", 0);
    eventually("it is named", SOON, || seen(&mini, "laptop")["old_versions"] == json!(["m"]));
    let (_, out, errors) = mini.pomona(&["pull", "m", "--node", "laptop"]);
    assert!(format!("{out}{errors}").contains("still has an old version"), "{out}{errors}");

    laptop.json(&["pull", "m"]);
    eventually("it has the update", SOON, || seen(&mini, "laptop")["old_versions"].is_null());
    assert!(laptop.path("node/models/m/generation_config.json").exists());
}

#[test]
fn a_laptop_sends_a_model_once() {
    let (mut first, mut second, mut laptop) = (Machine::empty(), Machine::empty(), Machine::empty());
    first.start_up("echo");
    second.join(&first, &["token", "create", "--role", "rack", "--name", "second"]);
    second.start_node("echo");
    pull(&laptop, "own", 0);
    laptop.join(&first, &["token", "create", "--role", "laptop", "--name", "laptop"]);
    laptop.start_node("echo");
    wait_for_reports(&first, "second", 1);

    eventually("the laptop answers", SOON, || version_at(laptop.node, "own") == Some(0));
    eventually("demand has brought it to both minis", SOON, || {
        stores(&first, "own") && stores(&second, "own")
    });
    assert_eq!(laptop.log().matches("begins to copy the model").count(), 1, "{}", laptop.log());
}
