//! A node that lacks a model is given it, brings the weights from the node that has them, and answers.

use std::time::Duration;

use pomona_tests::{MODEL, Machine, ModelWeights, SOON, eventually, greedy, hold_stream, post_to, send};
use serde_json::Value;

use crate::sleep::seen;

fn shows_progress(coordinator: &Machine, is_copy: bool) -> bool {
    let (_, overview) = coordinator.admin("GET", "/admin/v1/overview", &Value::Null).unwrap();
    overview["nodes"].as_array().unwrap().iter().any(|node| {
        let bar = &node["progress"][0];
        bar["is_copy"] == is_copy && bar["model"] == MODEL && bar["total"].as_u64() > Some(0)
    })
}

#[test]
fn new_replica_fetches_weights_from_a_peer() {
    let mut coordinator = Machine::empty();
    coordinator.turn_off_copies_on_demand();
    coordinator.start_coordinator();
    let mut nodes = [(); 2].map(|()| Machine::empty());
    nodes[0].pull_model_with(ModelWeights::Real);
    for (node, (name, engine)) in nodes.iter_mut().zip([("first", "echo:50"), ("second", "mlx")]) {
        let token = coordinator.json(&["token", "create", "--role", "rack", "--name", name]);
        node.json(&["join", token["token"].as_str().unwrap(), "--coordinator", &coordinator.quic()]);
        node.set("POMONA_PROBE_INTERVAL_MS", "100");
        node.start_node(engine);
    }
    let loaded = || {
        let plan = coordinator.json(&["plan", "show"]);
        let holders = plan["models"][0]["holders"].as_array().cloned().unwrap_or_default();
        holders.iter().filter(|holder| holder["loaded"] == true).count()
    };
    eventually("the first one answers", SOON, || loaded() == 1);
    assert_eq!(nodes[1].json(&["model", "list"]).as_array().map(Vec::len), Some(0));

    // A busy node limits the rate of copies, so this one takes seconds on any machine.
    let held = hold_stream(coordinator.coordinator, "Count");
    eventually("the first one is busy", SOON, || {
        seen(&coordinator, "first")["report"]["engine"]["classes"]["interactive"]["running"] == 1
    });
    let placed = coordinator.pomona(&["model", "place", MODEL, "--replicas", "2"]);
    assert!(placed.0, "{}", placed.2);
    eventually("a copy is shown", SOON, || shows_progress(&coordinator, true));
    drop(held);
    let engine = nodes[1].engine_pid();
    // The engine runs only briefly between looks, so that no machine loads too fast to be seen.
    eventually("a load is shown", SOON, || {
        send("CONT", engine);
        std::thread::sleep(Duration::from_millis(20));
        send("STOP", engine);
        std::thread::sleep(Duration::from_millis(150));
        shows_progress(&coordinator, false)
    });
    send("CONT", engine);
    eventually("both answer", SOON, || loaded() == 2);
    let (first, second) = (nodes[0].json(&["model", "list"]), nodes[1].json(&["model", "list"]));
    assert_eq!(first[0]["digests"], second[0]["digests"]);
    nodes[0].kill();
    let (status, answer) = post_to(nodes[1].node, "/v1/chat/completions", &greedy("Hi", 4));
    assert_eq!(status, 200, "{answer}");
}
