//! Batch jobs on real processes, with the echo engine.

mod bad_input;
mod command;
mod failover;
mod losses;
mod one_copy;
mod owners;
mod peak;
mod unequal_macs;
mod versions;

use pomona_common::ModelTask;
use pomona_tests::batches::{
    CHAT, Client, assert_billed_once, blobs, create_key, has_ended, id_of, input, succeeded, text_of,
    tokens_of,
};
use pomona_tests::{MODEL, Machine, SOON, agent, eventually, greedy, installed, python, root};
use serde_json::{Value, json};

/// Tokens of a line that takes seconds, so that hundreds of them outlast a test.
const LONG_ANSWER: u32 = 8000;

/// Starts `pomona up`, and waits until both of its endpoints answer.
fn start(mut machine: Machine) -> Machine {
    machine.pull_model();
    machine.start_up("echo:1");
    for port in [machine.coordinator, machine.node] {
        let client = Client { port, key: "none" };
        eventually("it answers", SOON, || client.call("POST", CHAT, &chat(0)).0 == 200);
        client.wait_ready();
    }
    machine
}

fn chat(index: usize) -> Value {
    greedy(&format!("Question {index}"), 4)
}

#[test]
#[ignore = "needs the openai and anthropic packages"]
fn sdks_run_batches_at_a_node_and_a_coordinator() {
    let machine = Machine::empty();
    crate::embeddings::pull(&machine, ModelTask::Embedding);
    let machine = start(machine);
    let mut script = python(&installed("POMONA_TEST_CLIENTS"));
    script.arg(root().join("tests/e2e/batches/sdks.py")).arg(MODEL);
    for (name, port) in [("node", machine.node), ("coordinator", machine.coordinator)] {
        let key = &create_key(&machine, name, &[]);
        let body = json!({ "model": "embedding", "input": "a" });
        eventually("the endpoint knows key and models", SOON, || {
            Client { port, key }.call("POST", "/v1/embeddings", &body).0 == 200
        });
        script.arg(format!("http://127.0.0.1:{port}")).arg(key);
    }
    let output = script.output().expect("python3");
    let [text, errors] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    assert!(output.status.success() && text.contains("all good"), "{text}{errors}");
}

#[test]
fn keys_see_their_own_jobs_and_pay_once_within_their_limits() {
    let machine = start(Machine::empty());
    let keys = ["owner", "other"].map(|name| create_key(&machine, name, &[]));
    let port = machine.node;
    let [owner, other] = keys.each_ref().map(|key| Client { port, key });
    other.wait_ready();

    let id = owner.submit(&input((0..30).map(chat)));
    let output = owner.complete_output(&id, 30);
    for (index, line) in output.iter().enumerate() {
        let direct = other.ok("POST", CHAT, &chat(index));
        assert_eq!(text_of(&line["response"]["body"]), text_of(&direct), "line {index}");
    }
    assert_billed_once(&machine, "owner", &output);

    let batch = owner.batch(&id);
    for stranger in [other, Client { port, key: "none" }] {
        assert_hidden(stranger, &batch);
    }
    let elsewhere = Client { port: machine.coordinator, ..owner };
    assert_eq!(elsewhere.complete_output(&id, 30), output);

    only_results_are_declared_as_lines_of_json(owner, &batch);

    assert!(!blobs(&machine).is_empty());
    limit_holds_a_job_back(&machine, tokens_of(&output[10..11]));
    // Revoking deletes a key's files.
    for name in ["owner", "limited"] {
        machine.json(&["key", "revoke", name]);
    }
    eventually("no file is left", SOON, || blobs(&machine).is_empty());
}

fn only_results_are_declared_as_lines_of_json(client: Client<'_>, openai_batch: &Value) {
    let content_type = |path: String| {
        let request = agent().get(format!("http://127.0.0.1:{}{path}", client.port));
        let response = request.header("authorization", format!("Bearer {}", client.key)).call().unwrap();
        response.headers()["content-type"].clone()
    };
    let file = openai_batch["output_file_id"].as_str().unwrap();
    assert_eq!(content_type(format!("/v1/files/{file}/content")), "application/octet-stream");

    let params =
        json!({ "model": MODEL, "max_tokens": 4, "messages": [{ "role": "user", "content": "Hi" }] });
    let body = json!({ "requests": [{ "custom_id": "a", "params": params }] });
    let id = id_of(&client.ok("POST", "/v1/messages/batches", &body));
    client.wait_for(&id, has_ended);
    assert_eq!(content_type(format!("/v1/messages/batches/{id}/results")), "application/x-jsonl");
}

fn assert_hidden(stranger: Client<'_>, batch: &Value) {
    let [id, input, output] =
        ["id", "input_file_id", "output_file_id"].map(|field| batch[field].as_str().unwrap());
    for (method, path) in [
        ("GET", format!("/v1/batches/{id}")),
        ("POST", format!("/v1/batches/{id}/cancel")),
        ("GET", format!("/v1/files/{input}")),
        ("GET", format!("/v1/files/{input}/content")),
        ("GET", format!("/v1/files/{output}/content")),
        ("DELETE", format!("/v1/files/{output}")),
    ] {
        let (status, answer) = stranger.call(method, &path, &Value::Null);
        assert_eq!(status, 404, "{method} {path}: {answer}");
    }
    assert_eq!(stranger.try_create(input).0, 404);
    for list in ["/v1/files", "/v1/batches", "/v1/messages/batches"] {
        let (status, listed) = stranger.call("GET", list, &Value::Null);
        let expected =
            if stranger.key.starts_with("sk-pomona") { (200, json!([])) } else { (403, Value::Null) };
        assert_eq!((status, listed["data"].clone()), expected, "{list}");
    }
}

/// All chats with a number of two digits take `line_tokens`.
fn limit_holds_a_job_back(machine: &Machine, line_tokens: u64) {
    let limit = 40 * line_tokens + line_tokens / 2;
    let key = &create_key(machine, "limited", &["--limit", &format!("tokens_per_day={limit}")]);
    let client = Client { port: machine.coordinator, key };
    client.wait_ready();
    let id = client.submit(&input((10..70).map(chat)));
    let waiting =
        client.wait_for(&id, |batch| succeeded(batch) > 0 && batch["pomona"]["waiting"].is_string());
    assert!(waiting["pomona"]["waiting"].to_string().contains("key"), "{waiting}");
    let batch = client.cancel(&id);
    let [output, errors] = ["output_file_id", "error_file_id"].map(|file| client.lines(&batch[file]));
    let counts = json!({ "total": 60, "completed": output.len(), "failed": 0 });
    assert_eq!((output.len() + errors.len(), &batch["request_counts"]), (60, &counts));
    assert!(tokens_of(&output) <= limit, "{batch}");
    assert_billed_once(machine, "limited", &output);
}

#[test]
fn only_records_that_a_full_ledger_refuses_count_as_lost() {
    let machine = start(Machine::empty());
    let client = Client { port: machine.coordinator, key: "none" };
    let lost_after_a_job = || {
        client.wait_for(&client.submit(&input((0..3).map(chat))), has_ended);
        let (_, metrics) = pomona_tests::get_from(machine.coordinator, "/metrics");
        let lost = metrics.lines().find_map(|line| line.strip_prefix("pomona_usage_records_lost_total "));
        lost.unwrap().to_owned()
    };
    assert_eq!(lost_after_a_job(), "0");

    let today = pomona_ledger::Month::of(std::time::UNIX_EPOCH.elapsed().unwrap().as_secs());
    let last_month = pomona_ledger::Month::of(today.seconds().start - 1);
    let folder = machine.path(&format!("coordinator/ledger/{last_month}"));
    std::fs::create_dir_all(&folder).unwrap();
    std::fs::File::create(folder.join("00000001.jsonl")).unwrap().set_len(8 << 30).unwrap();

    assert_eq!(lost_after_a_job(), "3");
}
