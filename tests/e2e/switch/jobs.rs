//! Jobs whose models fit only in place of others.

use pomona_tests::batches::{Client, has_ended, input, succeeded};
use pomona_tests::{Machine, SOON, eventually, model_folder};
use serde_json::Value;

use super::{MODELS, VERSIONS, WIDTH, assert_answers, chat, desk, is_ready, loaded, with_room_for_one};

/// Minutes of work on the echo engine.
const LONG_JOB_LINES: usize = 10_000;
const SMALL_JOB_LINES: usize = 3;

fn job(model: &str, lines: usize) -> String {
    let mut line = chat(model, 100);
    line["stream"] = false.into();
    input(std::iter::repeat_n(line, lines))
}

/// Whether each model's use is recorded.
fn demand(desk: &Machine) -> Vec<bool> {
    let plan = desk.json(&["plan", "show"]);
    let is_used = |model: &Value| model["used_s"].as_u64().unwrap() > 0;
    plan["models"].as_array().unwrap().iter().map(is_used).collect()
}

#[test]
fn a_small_job_gets_a_turn_beside_a_long_one_and_neither_is_demand() {
    let desk = desk();
    let client = Client { port: desk.coordinator, key: "none" };
    client.wait_ready();
    let long = client.submit(&job(MODELS[0], LONG_JOB_LINES));
    client.wait_for(&long, |job| succeeded(job) > 0);

    client.complete_output(&client.submit(&job(MODELS[1], SMALL_JOB_LINES)), SMALL_JOB_LINES);

    let before = succeeded(&client.batch(&long));
    let resumed = client.wait_for(&long, |job| succeeded(job) > before + 100);
    assert!(!has_ended(&resumed) && resumed["request_counts"]["failed"] == 0, "{resumed}");
    assert_eq!(demand(&desk), [false, false]);

    assert_answers(desk.coordinator, MODELS[0], 2);
    eventually("a person's request is demand", SOON, || demand(&desk) == [true, false]);
}

#[test]
fn a_real_engine_takes_a_long_line_in_place_of_an_unused_model() {
    let [unused, of_job] = MODELS;
    let mut big = with_room_for_one();
    big.start_up("mlx");
    eventually("the unused model is loaded", SOON, || {
        is_ready(&big) && loaded(big.node).contains(&unused.into())
    });

    let mut small = Machine::empty();
    let folder = small.path(of_job);
    model_folder::write_wide(&folder, VERSIONS[1], WIDTH);
    small.json(&["pull", folder.to_str().unwrap(), "--name", of_job]);
    small.set("POMONA_KV_BUDGET_MIB", "1");
    small.join(&big, &["token", "create", "--role", "rack", "--name", "small"]);
    small.start_node("mlx");
    let mut context = None;
    eventually("the small Mac reports its context", SOON, || {
        context = crate::sleep::seen(&big, "small")["capacity"]["engine"]["contexts"][of_job].as_u64();
        context.is_some()
    });

    let mut line = chat(of_job, 1);
    line["stream"] = false.into();
    line["messages"][0]["content"] = "a".repeat(context.unwrap() as usize + 1).into();
    let client = Client { port: big.coordinator, key: "none" };
    client.wait_ready();
    let output = client.complete_output(&client.submit(&input([line])), 1);

    assert_eq!(output[0]["response"]["body"]["pomona"][0]["node"], big.node_id().trim());
}
