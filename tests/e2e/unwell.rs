//! Requests avoid or leave a Mac whose engine crashes or hangs.

use std::io::Read;

use pomona_tests::{MODEL, Machine, SOON, eventually, get_from, greedy, hold_request, post_to, send};
use serde_json::{Value, json};

use crate::coordinators::founder;
use crate::placement::holders;
use crate::sleep::seen;

const CHAT: &str = "/v1/chat/completions";
const CRASH_TOKENS: u32 = 100;

/// A coordinator, and the rack Macs `sick` and `well`.
fn rack(can_crash: bool) -> [Machine; 3] {
    let coordinator = founder();
    let [sick, well] = ["sick", "well"].map(|name| {
        let mut node = Machine::empty();
        node.pull_model();
        node.join(&coordinator, &["token", "create", "--role", "rack", "--name", name]);
        if can_crash {
            node.start_with_failing_gpu(&["node"], "echo:20");
        } else {
            node.start_node("echo:20");
        }
        node
    });

    eventually("the model is placed", SOON, || {
        coordinator.pomona(&["model", "place", MODEL, "--replicas", "2"]).0
    });
    await_models(&coordinator);
    [coordinator, sick, well]
}

fn await_models(coordinator: &Machine) {
    eventually("both have loaded it", SOON, || {
        holders(coordinator).iter().filter(|(_, is_loaded)| *is_loaded).count() == 2
    });
}

/// The status of a chat that is long enough for a crash, and the node that has answered it.
fn ask(port: u16, number: usize) -> (u16, Value) {
    let (status, answer) = post_to(port, CHAT, &greedy(&format!("{number} {}", "word ".repeat(200)), 2));
    (status, answer["pomona"][0]["node"].clone())
}

fn id(machine: &Machine) -> Value {
    json!(machine.node_id().trim())
}

fn is_unwell(coordinator: &Machine, name: &str) -> bool {
    let (_, metrics) = get_from(coordinator.coordinator, "/metrics");
    let mut lines = metrics.lines().filter(|line| line.starts_with("pomona_node_unwell{"));
    lines.any(|line| line.contains(&format!("name=\"{name}\"")) && line.ends_with(" 1"))
}

#[test]
fn only_the_first_request_fails_on_a_crashing_mac_and_an_answer_brings_it_back() {
    let [coordinator, sick, well] = rack(true);
    sick.crash_engine_at(CRASH_TOKENS);
    eventually("its own endpoint asks it", SOON, || ask(sick.node, 0).0 != 200);
    assert!(!well.log().contains("engine ended"), "the prompt may be the cause");
    eventually("it is unwell", SOON, || is_unwell(&coordinator, "sick"));
    assert!(!is_unwell(&coordinator, "well"));

    await_models(&coordinator);
    let crashes = || sick.log().matches("engine ended").count();
    let (before, mut number) = (crashes(), 0);
    eventually("a trial fails", 2 * SOON, || {
        number += 1;
        let port = [coordinator.coordinator, sick.node][number % 2];
        assert_eq!(ask(port, number), (200, id(&well)));
        crashes() > before
    });
    assert_eq!(crashes(), before + 1, "a trial moves on at its first failure");

    sick.fail_gpu(None);
    well.signal("TERM");
    eventually("an unwell Mac is not refused", SOON, || ask(coordinator.coordinator, 0) == (200, id(&sick)));
    eventually("its answer ends the verdict", SOON, || !is_unwell(&coordinator, "sick"));
}

#[test]
fn requests_leave_a_silent_engine_which_lives_on() {
    let [coordinator, sick, well] = rack(false);
    let mut body = greedy("Hi", 400);
    (body["ignore_eos"], body["stream_options"]) = (true.into(), json!({ "include_usage": true }));
    eventually("its own endpoint asks it", SOON, || ask(sick.node, 0) == (200, id(&sick)));
    let (engine, mut running) = (sick.engine_pid(), hold_request(sick.node, body));

    send("STOP", engine);
    assert_eq!(ask(sick.node, 1), (200, id(&well)), "the engine has never granted it");
    eventually("the operator is told", SOON, || {
        let doctor = coordinator.pomona(&["doctor"]).1;
        seen(&coordinator, "sick")["state"] == "suspected" && doctor.contains("its engine does not respond")
    });
    send("CONT", engine);

    let mut rest = String::new();
    running.read_to_string(&mut rest).unwrap();
    assert!(rest.contains(well.node_id().trim()) && rest.contains(r#""completion_tokens":400"#), "{rest}");
    eventually("a message ends the verdict", SOON, || !is_unwell(&coordinator, "sick"));
    assert_eq!((ask(sick.node, 2), sick.engine_pid()), ((200, id(&sick)), engine));
}
