//! A laptop's owner bounds how much slower its agents may get, or sends them to a faster rack.

use pomona_rig::sensors;
use pomona_tests::{MODEL, Machine, SOON, agent, eventually, greedy, hold_request};
use serde_json::{Value, json};

use super::{answered_by, node};
use crate::sleep::seen;

const HOT_WATTS: u32 = 70;
const COOL_WATTS: u32 = 12;

/// A laptop and a rack machine whose speeds the coordinator knows.
struct Office {
    laptop: Machine,
    laptop_id: Value,
    rack_id: Value,
    _rack: Machine,
    _coordinator: Machine,
}

impl Office {
    fn new((laptop_engine, rack_engine): (&str, &str), watts: u32, setting: &str) -> Self {
        let coordinator = crate::coordinators::founder();
        let script = coordinator.path("readings.json");
        sensors::write_watts(&script, watts);
        let mut laptop = Machine::empty();
        laptop.pull_model();
        laptop.join(&coordinator, &["token", "create", "--role", "laptop", "--name", "laptop"]);
        laptop.configure(&format!("[probe]\nscript = {script:?}\n[node]\n{setting}\n"));
        laptop.start_node(laptop_engine);
        let rack = node(&coordinator, "mini-7", "rack", rack_engine, None);
        let is_known = |name| {
            let node = seen(&coordinator, name);
            !node["model_speeds"][MODEL].is_null() && !node["report"]["engine"]["models"][MODEL].is_null()
        };
        eventually("both report their speeds", SOON, || is_known("laptop") && is_known("mini-7"));
        let [laptop_id, rack_id] = ["laptop", "mini-7"].map(|name| seen(&coordinator, name)["id"].clone());
        Self { laptop, laptop_id, rack_id, _rack: rack, _coordinator: coordinator }
    }

    /// Waits until `why` has these milliseconds of the latest turn: here, on the rack, and its bound.
    fn explains(&self, expected: &Value) {
        eventually(&format!("`why` has the times {expected}"), SOON, || {
            let why = self.laptop.json(&["why"]);
            let turn = &why["latest_turn"];
            json!([turn["here_ms"], turn["elsewhere"]["ms"], turn["within_ms"]]) == *expected
        });
    }
}

/// The node that begins a stream, which is then dropped.
fn begun_by(laptop: &Machine, tokens: u32, client: &str) -> String {
    let mut body = greedy("Refactor this", tokens);
    body["stream"] = true.into();
    let url = format!("http://127.0.0.1:{}/v1/chat/completions", laptop.node);
    let response = agent().post(url).header("user-agent", client).send_json(&body).unwrap();
    assert_eq!(response.status(), 200);
    response.headers()["x-pomona-node"].to_str().unwrap().to_owned()
}

/// Asks for a third agent's turn: 0.6 s on the hot laptop beside its two others, and 1.6 s on the rack.
fn third_agent_at_bound(bound: u32) -> (Office, String) {
    let office = Office::new(("echo:10", "echo:80"), HOT_WATTS, &format!("max_slowdown = {bound}"));
    let laptop = &office.laptop;
    eventually("it is hot", SOON, || laptop.json(&["why"])["unmarked"]["limited"] == true);
    let hold = |nth| hold_request(laptop.node, greedy(&format!("The {nth} long context, which stays"), 4500));
    let _kept = ["first", "second"].map(hold);
    let node = answered_by(laptop, &greedy("Step", 20));
    office.explains(&json!([600, 1600, 600 * bound]));
    (office, node)
}

#[test]
fn a_hot_laptop_keeps_an_agent_beside_a_rack_beyond_its_bound() {
    let (office, node) = third_agent_at_bound(2);
    assert_eq!(node, office.laptop_id);
    let (_, text, _) = office.laptop.pomona(&["why"]);
    for part in [
        "0.6 s here and 1.6 s on mini-7",
        "`node.max_slowdown`, it leaves only for a machine that needs at most 1.2 s",
    ] {
        assert!(text.contains(part), "{part}\n{text}");
    }
}

#[test]
fn a_hot_laptop_sends_an_agent_to_a_rack_within_its_bound() {
    let (office, node) = third_agent_at_bound(10);
    assert_eq!(node, office.rack_id);
}

#[test]
fn a_cool_laptop_keeps_everything_beside_a_faster_rack_by_default() {
    let office = Office::new(("echo:80", "echo:10"), COOL_WATTS, "");
    assert_eq!(begun_by(&office.laptop, 500, "agent"), office.laptop_id);
    office.explains(&json!([40_000, 5000, null]));
}

#[test]
fn a_cool_laptop_sends_long_unmarked_turns_to_a_faster_rack_if_its_owner_asks() {
    let office = Office::new(("echo:80", "echo:10"), COOL_WATTS, "prefer_faster = true");
    let laptop = &office.laptop;
    assert_eq!(begun_by(laptop, 500, "agent"), office.rack_id);
    office.explains(&json!([40_000, 5000, 20_000]));
    assert_eq!(answered_by(laptop, &greedy("Step", 5)), office.laptop_id);
    assert_eq!(begun_by(laptop, 500, "Zed/0.198.3"), office.laptop_id);
}
