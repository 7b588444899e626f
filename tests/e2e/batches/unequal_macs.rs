//! A job on Macs that differ in their speed, or in the people whom they answer.

use pomona_tests::batches::{CHAT, Client, assert_billed_once, create_key, input, text_of};
use pomona_tests::{MODEL, Machine, SOON, agent, eventually, greedy};
use serde_json::Value;

use crate::coordinators::{founder, open_founder};
use crate::sleep::{seen, wait_for_reports};

const LINES: usize = 8;
/// The slow Mac would need a quarter of an hour for a line.
const SLOW_ENGINE: &str = "echo:1000";
const ANSWER_TOKENS: u32 = 900;

fn line(index: usize) -> Value {
    greedy(&format!("Question {index}"), ANSWER_TOKENS)
}

fn node(coordinator: &Machine, name: &str, role: &[&str], engine: &str) -> Machine {
    let mut node = Machine::empty();
    node.pull_model();
    node.join(coordinator, &[&["token", "create", "--name", name], role].concat());
    node.start_node(engine);
    eventually("its speed is known", SOON, || {
        seen(coordinator, name)["model_speeds"][MODEL]["decode_ns_per_token"].is_u64()
    });
    node
}

#[test]
fn running_lines_leave_a_slow_mac_and_each_has_one_result_and_one_charge() {
    let coordinator = open_founder();
    let _slow = node(&coordinator, "slow", &["--role", "rack"], SLOW_ENGINE);
    let key = &create_key(&coordinator, "night", &[]);
    let client = Client { port: coordinator.coordinator, key };
    client.wait_ready();

    let id = client.submit(&input((0..LINES).map(line)));
    eventually("all lines run on the slow Mac", SOON, || {
        seen(&coordinator, "slow")["report"]["engine"]["classes"]["batch"]["running"] == LINES
    });
    let (_, listed, _) = coordinator.pomona(&["batch", "list", "--all"]);
    assert!(listed.contains(&format!("{id} runs: it has every rack and rented Mac (1)")), "{listed}");

    let fast = node(&coordinator, "fast", &["--role", "rented", "--lease-hours", "24"], "echo:1");
    let output = client.complete_output(&id, LINES);

    assert_billed_once(&coordinator, "night", &output);
    for (index, result) in output.iter().enumerate() {
        let answer = &result["response"]["body"];
        assert_eq!(answer["pomona"][0]["node"], fast.node_id().trim(), "line {index}");
        let direct = Client { port: fast.node, key: "none" }.ok("POST", CHAT, &line(index));
        assert_eq!(text_of(answer), text_of(&direct), "line {index}");
    }
}

#[test]
fn lines_leave_a_mac_for_an_equal_one_only_when_it_answers_a_person() {
    let coordinator = founder();
    let first = node(&coordinator, "first", &["--role", "rack"], SLOW_ENGINE);
    let client = Client { port: coordinator.coordinator, key: "none" };
    client.wait_ready();
    let lines_on = |name| seen(&coordinator, name)["report"]["engine"]["classes"]["batch"]["running"].clone();

    client.submit(&input((0..LINES).map(line)));
    eventually("all lines run on the first Mac", SOON, || lines_on("first") == LINES);
    let _second = node(&coordinator, "second", &["--role", "rack"], SLOW_ENGINE);
    wait_for_reports(&coordinator, "second", 3);
    assert_eq!(lines_on("first"), LINES);

    let mut chat = line(LINES);
    chat["stream"] = true.into();
    let _answer = agent().post(format!("http://127.0.0.1:{}{CHAT}", first.node)).send_json(chat).unwrap();
    eventually("all lines have moved", SOON, || lines_on("second") == LINES);
}
