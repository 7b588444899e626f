//! What a user gets without any setting: the first machine's role, the printed URLs, and a laptop away from its cluster.

use std::io::BufReader;

use pomona_rig::events::Events;
use pomona_rig::sensors;
use pomona_tests::{MODEL, Machine, SOON, agent, eventually, get_from, greedy, hold_stream, post_to};
use serde_json::{Value, json};

use crate::offload::{is_loaded, node};
use crate::sleep::seen;

const CHAT: &str = "/v1/chat/completions";
/// A held stream outlasts a test.
const SLOW_ECHO: &str = "echo:125";

/// Runs `pomona up` on a new machine named `first`, until its model is loaded.
fn first_machine(has_battery: bool, engine: &str) -> Machine {
    let mut first = Machine::empty();
    first.script_sensors(&json!({ "has_battery": has_battery }));
    first.set("POMONA_NODE_NAME", "first");
    first.pull_model();
    start(&mut first, engine);
    first
}

fn start(first: &mut Machine, engine: &str) {
    first.start_up(engine);
    eventually("its model is loaded", SOON, || first.pomona(&["status"]).0 && is_loaded(first, "first"));
}

/// The rest of the last line that begins like this.
fn after<'a>(text: &'a str, beginning: &str) -> Option<&'a str> {
    text.lines().rev().find_map(|line| line.strip_prefix(beginning))
}

#[test]
fn a_first_machine_without_a_battery_takes_a_hot_laptops_streams() {
    let mut first = first_machine(false, SLOW_ECHO);
    assert_eq!(seen(&first, "first")["role"], "rack");
    let script = first.path("hot.json");
    sensors::write_watts(&script, 60);
    let mut laptop = node(&first, "laptop", "laptop", SLOW_ECHO, Some(&script));
    eventually("the laptop has the model", SOON, || is_loaded(&first, "laptop"));
    let streams: Vec<_> = (0..6).map(|i| hold_stream(laptop.node, &format!("Task {i}"))).collect();
    eventually("four of six streams have left", SOON, || {
        laptop.json(&["why"])["running_elsewhere"]["first"].as_u64() >= Some(4)
    });
    drop(streams);
    laptop.stop();

    // As in a cluster that a version before 0.4.0 has founded.
    first.json(&["node", "role", "first", "laptop"]);
    first.stop();
    start(&mut first, SLOW_ECHO);
    assert_eq!(seen(&first, "first")["role"], "laptop");
}

#[test]
fn the_printed_url_keeps_an_editors_requests_on_the_first_machine() {
    let first = first_machine(true, "echo:1");
    assert_eq!(seen(&first, "first")["role"], "laptop");
    let _mini = node(&first, "mini", "rack", "echo:1", None);
    eventually("the mini has the model", SOON, || is_loaded(&first, "mini"));
    eventually("the URLs are printed", SOON, || first.log().contains("The team: "));
    // Late requests may leave, and a slow test machine would make them late.
    first.json(&["slo", "set", "interactive.ttft_ms=60000"]);
    eventually("the node knows", SOON, || first.log().contains("slos=1"));

    let (log, status) = (first.log(), first.pomona(&["status"]).1);
    for beginning in ["This Mac: ", "The team: "] {
        assert_eq!(after(&log, beginning), after(&status, beginning));
    }
    assert!(after(&status, "The team: ").unwrap().contains("`pomona listen --http`"), "{status}");
    let url = after(&log, "This Mac: ").unwrap().split(' ').next().unwrap();
    let status = first.json(&["status"]);
    assert_eq!((&status["this_mac"]["url"], &status["team"]), (&json!(url), &json!({ "url": null })));
    for i in 0..5 {
        let request = agent().post(format!("{url}/chat/completions"));
        let request = request.header("x-pomona-class", "interactive");
        let answer = request.send_json(greedy(&format!("Edit {i}"), 2)).unwrap();
        assert_eq!(answer.headers()["x-pomona-node"], first.node_id().trim());
    }
    assert_eq!(
        format!("{}/v1", page_endpoint(first.coordinator)["own_node"]["origin"].as_str().unwrap()),
        url
    );
}

/// What the dashboard at this port is told about its endpoint.
fn page_endpoint(port: u16) -> Value {
    let events = agent().get(format!("http://127.0.0.1:{port}/page/events")).call().unwrap();
    let mut events = Events::new(BufReader::new(events.into_body().into_reader()));
    events.next_json().unwrap()["endpoint"].clone()
}

#[test]
fn a_laptop_away_shows_its_own_state_and_calls_the_racks_model_unreachable() {
    let mut first = first_machine(false, "echo:1");
    let mut laptop = Machine::empty();
    laptop.pull_model_as("small");
    laptop.join(&first, &["token", "create", "--name", "laptop"]);
    laptop.start_up("echo:1");
    let this_mac = format!("This Mac: http://127.0.0.1:{}/v1", laptop.node);
    eventually("`up` has started its node", SOON, || laptop.log().contains(&this_mac));
    assert!(!laptop.path("cluster").exists());
    eventually("both models answer", SOON, || {
        [MODEL, "small"].iter().all(|model| ask(&laptop, model).0 == 200)
            && get_from(laptop.node, "/v1/ready").1.contains("small")
    });

    first.stop();
    assert_is_away(&laptop);
    laptop.stop();
    laptop.start_up("echo:1");
    eventually("it runs again", SOON, || get_from(laptop.node, "/v1/ready").0 == 200);
    assert_is_away(&laptop);

    start(&mut first, "echo:1");
    eventually("the rack answers again", SOON, || ask(&laptop, MODEL).0 == 200);
    assert_eq!(laptop.json(&["status"])["unreachable"], Value::Null);
}

fn ask(machine: &Machine, model: &str) -> (u16, Value) {
    let mut body = greedy("Hi", 1);
    body["model"] = model.into();
    post_to(machine.node, CHAT, &body)
}

fn assert_is_away(laptop: &Machine) {
    eventually("it has noticed", SOON, || !get_from(laptop.node, "/v1/models").1.contains(MODEL));
    let (status, answer) = ask(laptop, MODEL);
    assert_eq!((status, &answer["error"]["code"]), (503, &json!("cluster_unreachable")), "{answer}");
    assert_eq!(ask(laptop, "unheard-of").0, 404);
    assert_eq!(ask(laptop, "small").0, 200);
    eventually("its report has the model", SOON, || laptop.pomona(&["ps"]).1.contains("small"));
    for (command, own) in [("status", "small"), ("why", "stays here"), ("models", MODEL), ("ps", "small")] {
        let (ok, out, errors) = laptop.pomona(&[command]);
        assert!(ok && out.contains(own) && out.contains("unreachable"), "{command}: {out}{errors}");
        assert!(!laptop.pomona(&["--json", command]).0, "scripts still see {command} fail");
    }
}

#[test]
fn up_prints_the_line_that_released_scripts_wait_for() {
    let mut first = Machine::empty();
    first.start_up("echo");
    let line = format!("Pomona serves http://127.0.0.1:{}/v1\n", first.node);
    eventually("it is printed", SOON, || first.log().contains(&line));
}
