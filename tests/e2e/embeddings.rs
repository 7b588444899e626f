//! Embeddings and reranking by the cluster's own engines, on a tiny BERT.

use std::io::Write;
use std::net::TcpStream;

use pomona_common::{ModelTask, limits};
use pomona_tests::batches::create_key;
use pomona_tests::{Machine, SOON, agent, encoder_folder, eventually, get_from, post_to, send};
use serde_json::{Value, json};

use crate::placement::holders;

/// Brings in a model that is named after its task.
pub(crate) fn pull(machine: &Machine, task: ModelTask) {
    pull_as(machine, task, task.as_str());
}

fn pull_as(machine: &Machine, task: ModelTask, name: &str) {
    let folder = tempfile::tempdir().unwrap();
    encoder_folder::write(folder.path(), task);
    let path = folder.path().to_str().unwrap();
    let (ok, _, errors) = machine.pomona(&["model", "pull", "--name", name, path]);
    assert!(ok, "{errors}");
}

fn embed(port: u16, input: &[String]) -> Vec<Vec<f64>> {
    let body = json!({ "model": "embedding", "input": input });
    let (status, answer) = post_to(port, "/v1/embeddings", &body);
    assert_eq!(status, 200, "{answer}");
    let vector = |item: &Value| serde_json::from_value(item["embedding"].clone()).unwrap();
    answer["data"].as_array().unwrap().iter().map(vector).collect()
}

/// Different texts of 1 to 40 characters.
fn texts(count: usize) -> Vec<String> {
    let text = |index: usize| format!("{index}{}", "z".repeat(index * 17 % 37));
    (0..count).map(text).collect()
}

/// Batch generations that each node has finished.
fn finished(coordinator: &Machine) -> Vec<u64> {
    let nodes = coordinator.json(&["nodes"]);
    let count = |node: &Value| node["report"]["engine"]["classes"]["batch"]["finished"].as_u64();
    let nodes = nodes.as_array().unwrap().iter();
    nodes.map(|node| count(node).unwrap_or(0)).collect()
}

#[test]
fn long_list_spreads_over_nodes_in_order_and_survives_the_death_of_one() {
    let mut coordinator = Machine::empty();
    coordinator.start_coordinator();
    let [_survivor, mut victim] = ["one", "two"].map(|name| {
        let mut node = Machine::empty();
        pull(&node, ModelTask::Embedding);
        node.join(&coordinator, &["token", "create", "--role", "rack", "--name", name]);
        node.start_node("echo:100");
        node
    });
    eventually("the model is placed", SOON, || {
        coordinator.pomona(&["model", "place", "embedding", "--replicas", "2"]).0
    });
    eventually("both hold it", SOON, || {
        let holders = holders(&coordinator);
        holders.len() == 2 && holders.iter().all(|(_, loaded)| *loaded)
    });

    // Of similar lengths, so that every part has the most inputs.
    let text = |index: usize| format!("{index}{}", "z".repeat(20 + index % 3));
    let input: Vec<_> = (0..limits::EMBEDDED_TEXTS).map(text).collect();
    let port = coordinator.coordinator;
    let undisturbed = embed(port, &input);
    assert_eq!(undisturbed.len(), input.len());
    for index in [0, 1, 1000, 2047] {
        assert_eq!(embed(port, &input[index..=index])[0], undisturbed[index], "{index}");
    }
    let parts = input.len().div_ceil(limits::ENCODING_INPUTS) as u64;
    let all_finished = || finished(&coordinator).iter().sum::<u64>();
    // Each node reports in its own time.
    eventually("all parts are reported, and each node has some", SOON, || {
        all_finished() >= parts && finished(&coordinator).iter().all(|count| *count > 0)
    });

    // The frozen engine holds its parts until its node dies.
    send("STOP", victim.engine_pid());
    let (was_waiting, disturbed) = std::thread::scope(|scope| {
        let client = scope.spawn(|| embed(port, &input));
        eventually("the other node finishes a part", SOON, || all_finished() > parts);
        let was_waiting = !client.is_finished();
        victim.signal("KILL");
        victim.kill();
        (was_waiting, client.join().unwrap())
    });
    assert!(was_waiting, "no part was on the node that died");
    assert!(disturbed == undisturbed);
}

#[test]
fn real_engine_gives_the_same_vectors_and_scores_alone_and_in_a_ragged_list() {
    let mut machine = Machine::empty();
    pull(&machine, ModelTask::Embedding);
    pull(&machine, ModelTask::Rerank);
    machine.start_node("mlx");
    let (port, input) = (machine.node, texts(6));
    let rerank = |documents: &[String]| {
        let body = json!({ "model": "rerank", "query": "query", "documents": documents });
        post_to(port, "/v1/rerank", &body)
    };
    eventually("both models answer", SOON, || {
        let body = json!({ "model": "embedding", "input": "a" });
        get_from(port, "/v1/ready").0 == 200
            && post_to(port, "/v1/embeddings", &body).0 == 200
            && rerank(&input).0 == 200
    });

    let cosine = |a: &[f64], b: &[f64]| a.iter().zip(b).map(|(a, b)| a * b).sum::<f64>();
    let together = embed(port, &input);
    for index in 0..input.len() {
        let alone = embed(port, &input[index..=index]).remove(0);
        assert_eq!(alone.len(), encoder_folder::WIDTH);
        let same = cosine(&alone, &together[index]);
        assert!((same - 1.0).abs() < 0.005, "{index}: {same}");
    }
    assert!(cosine(&together[0], &together[2]) < 0.99);

    let results = rerank(&input).1["results"].as_array().unwrap().clone();
    let score = |result: &Value| result["relevance_score"].as_f64().unwrap();
    assert!(results.len() == input.len() && results.is_sorted_by(|a, b| score(a) >= score(b)));
    assert!(score(&results[0]) > score(&results[5]));
    for result in &results {
        let index = result["index"].as_u64().unwrap() as usize;
        let alone = score(&rerank(&input[index..=index]).1["results"][0]);
        assert!((alone - score(result)).abs() < 0.005, "{alone}: {result}");
    }
}

#[test]
fn real_engine_reloads_a_model_whose_weights_were_replaced() {
    let mut machine = Machine::empty();
    pull_as(&machine, ModelTask::Rerank, "m");
    machine.start_node("mlx");
    let body = json!({ "model": "m", "query": "a", "documents": ["b"] });
    eventually("it reranks", SOON, || {
        get_from(machine.node, "/v1/ready").0 == 200 && post_to(machine.node, "/v1/rerank", &body).0 == 200
    });
    pull_as(&machine, ModelTask::Embedding, "m");
    let body = json!({ "model": "m", "input": "a" });
    eventually("it embeds", SOON, || post_to(machine.node, "/v1/embeddings", &body).0 == 200);
}

#[test]
fn truncation_holds_at_every_endpoint_and_refusals_reach_doctor() {
    let mut coordinator = Machine::empty();
    coordinator.start_coordinator();
    let mut node = Machine::empty();
    pull(&node, ModelTask::Embedding);
    node.join(&coordinator, &["token", "create", "--role", "rack", "--name", "mini"]);
    node.start_node("echo");
    let ports = [node.node, coordinator.coordinator];
    let long = json!({ "model": "embedding", "input": ["a", "z".repeat(100)] });
    let is_cut = |port| post_to(port, "/v1/embeddings", &long).1["pomona"]["truncated_inputs"] == 1;
    eventually("it is loaded", SOON, || holders(&coordinator).iter().any(|(_, loaded)| *loaded));
    let with_empty = json!({ "model": "embedding", "input": ["a", ""] });
    eventually("an empty text is embedded", SOON, || {
        post_to(coordinator.coordinator, "/api/embed", &with_empty).1["embeddings"][1].is_array()
    });

    let command = "pomona model truncate embedding on";
    for _ in 0..3 {
        let (status, answer) = post_to(node.node, "/v1/embeddings", &long);
        assert!(status == 400 && answer.to_string().contains(command), "{answer}");
    }
    eventually("it is logged once", SOON, || node.log().matches(command).count() == 1);
    eventually("the coordinator knows", SOON, || {
        coordinator.json(&["status"])["length_refusals"]["embedding"]["machine"] == "mini"
    });
    assert!(coordinator.pomona(&["doctor", "--json"]).1.contains(command));

    let (is_set, _, errors) = coordinator.pomona(&["model", "truncate", "absent", "on"]);
    assert!(!is_set && errors.contains("no model is named"), "{errors}");
    assert!(coordinator.pomona(&["model", "truncate", "embedding", "on"]).0);
    for port in ports {
        eventually("the input is cut", SOON, || is_cut(port));
    }
    assert_eq!(node.json(&["model", "truncate"])["truncate"], json!({ "embedding": true }));
    assert_eq!(coordinator.json(&["status"])["length_refusals"], json!({}));

    coordinator.kill();
    node.stop();
    node.start_node("echo");
    eventually("it holds away from the cluster", SOON, || is_cut(ports[0]));
    coordinator.start_coordinator();
    eventually("it holds after a restart", SOON, || is_cut(ports[1]));
    eventually("it is switched off", SOON, || {
        coordinator.pomona(&["model", "truncate", "embedding", "off"]).0
    });
    eventually("the node refuses", SOON, || post_to(ports[0], "/v1/embeddings", &long).0 == 400);
}

#[test]
fn an_unplugged_laptop_embeds_an_unmarked_list_unless_it_is_hot() {
    let mut laptop = Machine::empty();
    laptop.admit_guests();
    let readings = |thermal: &str| json!({ "has_battery": true, "on_battery": true, "battery_percent": 90, "thermal": thermal });
    laptop.script_sensors(&readings("serious"));
    pull(&laptop, ModelTask::Embedding);
    laptop.start_up("echo:1");
    laptop.json(&["fallback", "set", "batch=rack,local"]);
    let batch_key = create_key(&laptop, "index", &["--allow-class", "batch"]);

    let own = laptop.node;
    let search = || post_to(own, "/v1/embeddings", &json!({ "model": "embedding", "input": "a" })).0 == 200;
    eventually("a search is answered", SOON, search);
    let is_held_back_by_heat = || is_held_back(own, "/v1/embeddings", "none", || assert!(search()));
    eventually("heat holds the list back", SOON, is_held_back_by_heat);

    laptop.script_sensors(&readings("nominal"));
    let runs_in_background = |path: &str| {
        let request = agent().post(format!("http://127.0.0.1:{own}{path}"));
        let response = request.send_json(json!({ "model": "embedding", "input": texts(9) })).unwrap();
        response.status() == 200 && response.headers()["x-pomona-class"] == "background"
    };
    for path in ["/v1/embeddings", "/api/embed"] {
        eventually("the list runs as background work", SOON, || runs_in_background(path));
    }

    for (path, key) in [("/batch/v1/embeddings", "none"), ("/v1/embeddings", batch_key.as_str())] {
        let unmarked_list = || assert!(runs_in_background("/v1/embeddings"));
        assert!(is_held_back(own, path, key, unmarked_list), "{path}");
    }

    let list = json!({ "model": "embedding", "input": texts(9) });
    let (status, answer) = post_to(laptop.coordinator, "/v1/embeddings", &list);
    assert!(status == 503 && answer.to_string().contains("no target of batch requests"), "{status} {answer}");
}

/// Whether a list is still unanswered after later requests have had their answers. A refused list is tried again for two
/// minutes, so its client leaves then, and the endpoint counts it as left.
fn is_held_back(port: u16, path: &str, key: &str, later_request: impl Fn()) -> bool {
    let count = |series: &str, label: &str| -> u64 {
        let metrics = get_from(port, "/metrics").1;
        let lines = metrics.lines().filter(|line| line.starts_with(series) && line.contains(label));
        lines.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).sum()
    };
    let admitted = || count("pomona_requests_total{", "");
    let ended = || count("pomona_request_outcomes_total{", "");
    let left = || count("pomona_request_outcomes_total{", "outcome=\"left\"");
    let (admitted_before, left_before) = (admitted(), left());

    let body = json!({ "model": "embedding", "input": texts(9) }).to_string();
    let mut client = TcpStream::connect(("127.0.0.1", port)).unwrap();
    let head = format!("POST {path} HTTP/1.1\r\nhost: 127.0.0.1:{port}\r\nauthorization: Bearer {key}\r\n");
    write!(client, "{head}content-type: application/json\r\ncontent-length: {}\r\n\r\n{body}", body.len())
        .unwrap();
    eventually("the list is admitted", SOON, || admitted() > admitted_before);

    for _ in 0..3 {
        later_request();
    }
    drop(client);

    eventually("all requests have ended", SOON, || ended() >= admitted());
    left() > left_before
}
