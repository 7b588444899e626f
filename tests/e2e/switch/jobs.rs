//! Two jobs whose models do not fit together.

use pomona_tests::batches::{Client, has_ended, input, succeeded};
use pomona_tests::{Machine, SOON, eventually};
use serde_json::Value;

use super::{MODELS, assert_answers, chat, desk};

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
