//! A GPU that runs out of memory for a while: its limits are no facts about the machine or the model.

use pomona_tests::batches::{CHAT, Client, has_ended, input, succeeded};
use pomona_tests::{Machine, SOON, agent, eventually, model_folder, post_to};
use serde_json::{Value, json};

const ECHO: &str = "echo:1";
const FAULT_TOKENS: u32 = 512;
/// Longer than a first limit on lengths.
const AFTER_LIMIT_S: u64 = 6 * 60;
const AFTER_MEMORY_LIMIT_S: u64 = 31 * 60;

fn chat(tokens: usize) -> Value {
    json!({ "model": "m", "messages": [{ "role": "user", "content": "x".repeat(tokens) }], "max_tokens": 1 })
}

fn with_model() -> Machine {
    with_context(model_folder::CONTEXT)
}

fn with_context(tokens: usize) -> Machine {
    let machine = Machine::with_clocks();
    let source = machine.path("source");
    model_folder::write(&source, 0);

    let path = source.join("config.json");
    let mut config: Value = serde_json::from_slice(&std::fs::read(&path).unwrap()).unwrap();
    config["max_position_embeddings"] = tokens.into();
    std::fs::write(path, config.to_string()).unwrap();

    machine.json(&["pull", source.to_str().unwrap(), "--name", "m"]);
    machine
}

fn await_answer(port: u16, tokens: usize) {
    eventually("the model answers", SOON, || post_to(port, CHAT, &chat(tokens)).0 == 200);
}

fn single_mac(mut machine: Machine, engine: &str) -> Machine {
    machine.start_with_failing_gpu(&["up"], engine);
    await_answer(machine.coordinator, 2);
    machine
}

fn engines_lost(machine: &Machine) -> usize {
    machine.log().matches("engine ended").count()
}

/// The status, the error's code and `Retry-After`.
fn refusal(port: u16, tokens: usize) -> (u16, String, Option<u64>) {
    let mut response =
        agent().post(format!("http://127.0.0.1:{port}{CHAT}")).send_json(chat(tokens)).unwrap();
    let wait = response.headers().get("retry-after").map(|wait| wait.to_str().unwrap().parse().unwrap());
    let body: Value = response.body_mut().read_json().unwrap();
    (response.status().as_u16(), body["error"]["code"].as_str().unwrap_or_default().to_owned(), wait)
}

#[test]
fn a_first_limit_asks_to_wait_and_only_its_recurrence_asks_to_compact() {
    let mac = single_mac(with_model(), ECHO);
    mac.fail_gpu(Some(FAULT_TOKENS));

    for (port, tokens) in [(mac.coordinator, 3000), (mac.node, 1500), (mac.coordinator, 600)] {
        let (status, code, wait) = refusal(port, tokens);
        assert_eq!((status, code.as_str()), (503, "gpu_limited"));
        assert!(wait.is_some_and(|wait| wait <= 301), "{wait:?}");
    }
    await_answer(mac.coordinator, 500);
    assert_eq!(engines_lost(&mac), 2, "the request and its retry");

    mac.sleep(AFTER_LIMIT_S);
    eventually("the limit recurs", SOON, || refusal(mac.node, 3000).1 == "context_length_exceeded");
    let message = post_to(mac.node, CHAT, &chat(3000)).1["error"]["message"].to_string();
    assert!(
        message.contains("maximum context length is 512") && message.contains("GPU has failed"),
        "{message}"
    );
}

#[test]
fn long_prompts_go_to_another_mac_and_take_the_model_off_none() {
    let first = single_mac(with_model(), ECHO);
    let mut second = with_model();
    second.join(&first, &["token", "create", "--role", "rack", "--name", "second"]);
    second.start_with_failing_gpu(&["node"], ECHO);
    let holders = || first.json(&["ps"]).as_array().unwrap().len();
    eventually("both have the model", SOON, || holders() == 2);

    // Each length is below the limit that the one before has left.
    for tokens in [6000, 3000, 1500] {
        first.fail_gpu(Some(tokens as u32));
        eventually("the first Mac has failed, and the second answers", SOON, || {
            assert_eq!(post_to(first.node, CHAT, &chat(tokens)).0, 200);
            first.pomona(&["status"]).1.contains(&format!("refuses {tokens} tokens"))
        });
    }

    eventually("both still have the model", SOON, || holders() == 2);
    assert_eq!(first.json(&["gates"])["kills"], json!([]));
}

#[test]
fn a_prompts_second_kill_sends_it_to_another_mac_until_the_limit_expires() {
    const LONG: usize = 20_000;
    let first = single_mac(with_context(2 * LONG), ECHO);
    let mut second = with_context(2 * LONG);
    second.join(&first, &["token", "create", "--role", "rack", "--name", "second"]);
    second.start_node(ECHO);
    let holders = || first.json(&["ps"]).as_array().unwrap().len();
    eventually("both have the model", SOON, || holders() == 2);
    first.kill_engine_at(10_000);

    for turn in 0..3 {
        assert_eq!(post_to(first.node, CHAT, &chat(LONG + turn)).0, 200);
        eventually("both still have the model", SOON, || holders() == 2);
    }
    assert_eq!(engines_lost(&first), 2, "the first request and its retry");
    let is_named = || first.pomona(&["gates"]).1.contains("tokens or more for m");
    eventually("`gates` names the limit", SOON, is_named);
    assert!(!first.pomona(&["gates"]).1.contains("All gates are clear"));

    first.sleep(AFTER_LIMIT_S);
    eventually("the limit expires", SOON, || !is_named());
}

/// Returns the Mac, and a job whose short lines are done and whose long ones wait.
fn job_under_a_limit() -> (Machine, String) {
    let mac = single_mac(with_model(), ECHO);
    mac.fail_gpu(Some(FAULT_TOKENS));
    let client = Client { port: mac.coordinator, key: "none" };
    let id = client.submit(&input((0..40).map(|line| chat(if line % 2 == 0 { 600 + line } else { 10 }))));

    let batch = client.wait_for(&id, |batch| succeeded(batch) == 20);
    assert_eq!(batch["request_counts"]["failed"], 0);
    eventually("the job says why it waits", SOON, || {
        mac.pomona(&["batch", "list", "--all"]).1.contains("longer lines wait")
    });
    (mac, id)
}

#[test]
fn a_jobs_longer_lines_wait_for_a_passing_fault_and_none_fails() {
    let (mac, id) = job_under_a_limit();
    mac.fail_gpu(None);
    mac.sleep(AFTER_LIMIT_S);

    Client { port: mac.coordinator, key: "none" }.complete_output(&id, 40);
}

#[test]
fn one_line_tries_again_after_a_limit_and_those_as_long_fail_without_running() {
    let (mac, id) = job_under_a_limit();
    let lost_before = engines_lost(&mac);
    mac.sleep(AFTER_LIMIT_S);

    let batch = Client { port: mac.coordinator, key: "none" }.wait_for(&id, has_ended);
    assert_eq!(batch["request_counts"], json!({ "total": 40, "completed": 20, "failed": 20 }));
    assert_eq!(engines_lost(&mac) - lost_before, 2, "the line and its retry");
}

#[test]
fn a_smaller_budget_changes_no_listed_context_and_its_lengths_get_a_503() {
    let mut machine = with_model();
    // The budget, and not the training, bounds the context.
    machine.set("POMONA_KV_BUDGET_MIB", "1");
    machine.set("POMONA_ENGINE_DEVICE", "cpu");
    let mac = single_mac(machine, "mlx");
    let listed = |port| {
        Client { port, key: "none" }.ok("GET", "/v1/models", &Value::Null)["data"][0]["context_window"]
            .clone()
    };
    let context = listed(mac.node).as_u64().unwrap() as usize;
    assert!(context < model_folder::CONTEXT, "{context}");

    mac.fail_gpu(Some(context as u32 - 10));
    assert_eq!(refusal(mac.coordinator, context - 10).1, "gpu_limited");
    mac.fail_gpu(None);
    await_answer(mac.coordinator, 2);

    let beyond_the_share = context * 3 / 4;
    for port in [mac.node, mac.coordinator] {
        eventually("the context is the usual one", SOON, || listed(port) == context);
        assert_eq!(refusal(port, beyond_the_share).1, "gpu_limited");
    }

    mac.sleep(AFTER_MEMORY_LIMIT_S);
    await_answer(mac.node, beyond_the_share);
}
