//! Time and memory of large jobs, with one coordinator, a mini and a laptop.

use std::time::Instant;

use pomona_tests::batches::{Client, custom_id, has_ended, id_of, input, succeeded};
use pomona_tests::{MODEL, Machine, eventually, greedy};
use serde_json::{Value, json};

use super::{printed, review};
use crate::Scale;
use crate::former::{SOON, holders, join, lead};

const FEW_LINES: usize = 500;
const MOST_LINES: usize = 50_000;
/// Lines of the largest job that run before it is cancelled: tokenizing all of them takes minutes.
const LINES_RUN: u64 = 300;
const MAX_ADDED_MB: f64 = 100.0;

pub(crate) fn run(scale: Scale) -> Value {
    let mut machines = [(); 3].map(|()| Machine::empty());
    let [coordinator, mini, laptop] = &mut machines;
    lead(coordinator);
    mini.pull_model();
    for (node, role, engine) in [(mini, "rack", "echo:5"), (laptop, "laptop", "none")] {
        join(coordinator, node, role, Some(&coordinator.quic()));
        node.start_node(engine);
    }
    eventually("the mini has its model", SOON, || holders(coordinator, MODEL) == 1);
    let client = Client { port: machines[2].node, key: "none" };
    client.wait_ready();
    let seconds_of = |lines: usize| {
        let file = input((0..lines).map(|index| review(index, 1)));
        let began = Instant::now();
        let id = client.submit(&file);
        client.wait_for(&id, has_ended);
        let seconds = began.elapsed().as_secs_f64();
        client.complete_output(&id, lines);
        seconds
    };
    // Loads the tokenizer.
    seconds_of(1);

    let openai = added_mb(&machines, || largest_file(client));
    let anthropic = added_mb(&machines, || largest_body(client));
    let [few, many] = [FEW_LINES, 10 * FEW_LINES].map(seconds_of);
    let times = printed(json!({ "few_s": few, "many_s": many, "ratio": many / few }));
    assert!(scale == Scale::Short || many <= 11.0 * few, "{times}");
    json!({ "openai": openai, "anthropic": anthropic, "times": times })
}

fn added_mb(machines: &[Machine; 3], job: impl FnOnce()) -> Value {
    machines.iter().for_each(Machine::reset_peak_rss);
    let (before, began) = (machines.each_ref().map(Machine::rss_kib), Instant::now());
    job();
    let added =
        [0, 1, 2].map(|at| machines[at].peak_rss_kib().saturating_sub(before[at]) as f64 * 1024.0 / 1e6);
    let figures = printed(json!({
        "coordinator_mb": added[0], "mini_mb": added[1], "laptop_mb": added[2],
        "seconds": began.elapsed().as_secs_f64(),
    }));
    assert!(added.iter().all(|mb| *mb <= MAX_ADDED_MB), "{figures}");
    figures
}

/// With its envelope, a little over 4,000 bytes.
fn document(index: usize) -> Value {
    greedy(&format!("{index} {}", "An apple a day. ".repeat(245)), 1)
}

fn run_and_cancel(client: Client<'_>, id: &str) -> Value {
    client.wait_for(id, |batch| succeeded(batch) >= LINES_RUN);
    client.cancel(id)
}

fn largest_file(client: Client<'_>) {
    let file = input((0..MOST_LINES).map(document));
    assert!(file.len() >= 200_000_000, "{}", file.len());
    let batch = run_and_cancel(client, &client.submit(&file));
    let lines = ["output_file_id", "error_file_id"].map(|field| client.lines(&batch[field]).len());
    assert_eq!(lines[0] + lines[1], MOST_LINES, "{batch}");
    let path = format!("/v1/files/{}/content", batch["input_file_id"].as_str().expect("an id"));
    assert!(client.download(&path) == file, "the download differs");
}

fn largest_body(client: Client<'_>) {
    let request = |index: usize| json!({ "custom_id": custom_id(index), "params": document(index) });
    let body = json!({ "requests": (0..MOST_LINES).map(request).collect::<Vec<_>>() });
    let id = id_of(&client.ok("POST", "/v1/messages/batches", &body));
    run_and_cancel(client, &id);
    let results = client.download(&format!("/v1/messages/batches/{id}/results"));
    assert_eq!(results.lines().count(), MOST_LINES);
}
