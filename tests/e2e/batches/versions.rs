//! A job whose model is replaced while its lines run.

use pomona_common::ModelTask;
use pomona_tests::batches::{CHAT, Client, create_key, id_of, input, succeeded};
use pomona_tests::{MODEL, Machine, SOON, encoder_folder, eventually, greedy, model_folder};
use serde_json::{Value, json};

use super::{LONG_ANSWER, chat};

fn pull(machine: &Machine, version: usize) {
    let source = machine.path("source");
    model_folder::write(&source, version);
    let (ok, _, errors) = machine.pomona(&["pull", source.to_str().unwrap(), "--name", MODEL]);
    assert!(ok, "{errors}");
}

#[test]
fn lines_of_a_removed_version_run_again_on_the_next_one() {
    let mut machine = Machine::empty();
    pull(&machine, 0);
    machine.start_up("echo:1");
    let client = Client { port: machine.coordinator, key: "none" };
    eventually("it answers", SOON, || client.call("POST", CHAT, &chat(0)).0 == 200);
    client.wait_ready();
    let id = client.submit(&input([chat(0), greedy("Long", LONG_ANSWER)]));
    client.wait_for(&id, |batch| succeeded(batch) > 0);

    let (ok, _, errors) = machine.pomona(&["model", "remove", MODEL, "--all"]);
    assert!(ok, "{errors}");
    // Its template fills most of the context, so the repeated answer is short.
    pull(&machine, model_folder::CONTEXT - 100);
    client.complete_output(&id, 2);
}

const EMBEDDINGS: &str = "/v1/embeddings";

fn pull_encoder(machine: &Machine, pooling: &str) {
    let source = machine.path("source");
    encoder_folder::write(&source, ModelTask::Embedding);
    std::fs::write(source.join("1_Pooling/config.json"), json!({ pooling: true }).to_string()).unwrap();
    let (ok, _, errors) = machine.pomona(&["pull", source.to_str().unwrap(), "--name", "embedding"]);
    assert!(ok, "{errors}");
}

#[test]
fn all_vectors_of_a_job_come_from_the_updated_model() {
    let mut machine = Machine::empty();
    pull_encoder(&machine, "pooling_mode_mean_tokens");
    machine.start_up("mlx");
    let body = json!({ "model": "embedding", "input": "pears" });
    let first_number = |answer: &Value| answer["data"][0]["embedding"][0].as_f64();
    let open = Client { port: machine.node, key: "none" };
    let direct = || first_number(&open.call("POST", EMBEDDINGS, &body).1);
    eventually("it answers", SOON, || direct().is_some());
    let old = direct().unwrap();

    // The limit holds the job back after some of its lines.
    let client = Client { key: &create_key(&machine, "indexer", &["--limit", "tokens_per_day=100"]), ..open };
    client.wait_ready();
    let file = client.upload(input(vec![body.clone(); 40]).replace(CHAT, EMBEDDINGS).as_bytes());
    let job = json!({ "input_file_id": file, "endpoint": EMBEDDINGS, "completion_window": "24h" });
    let id = id_of(&client.ok("POST", "/v1/batches", &job));
    client.wait_for(&id, |batch| succeeded(batch) > 0 && batch["pomona"]["waiting"].is_string());

    pull_encoder(&machine, "pooling_mode_cls_token");
    eventually("the update serves", SOON, || direct().is_some_and(|new| (new - old).abs() > 0.01));
    machine.json(&["key", "change", "indexer", "--limit", "tokens_per_day=100000"]);

    let new = direct().unwrap();
    for line in client.complete_output(&id, 40) {
        assert!((first_number(&line["response"]["body"]).unwrap() - new).abs() < 0.005, "{line}");
    }
}
