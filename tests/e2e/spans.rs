//! The log follows a request through every process.

use pomona_tests::{Machine, SOON, agent, eventually, greedy};

#[test]
fn one_id_follows_a_request_to_a_real_engine() {
    let mut coordinator = Machine::empty();
    let mut node = Machine::empty();
    for machine in [&mut coordinator, &mut node] {
        machine.set("POMONA_LOG", "info,pomona=debug");
    }
    coordinator.start_coordinator();
    node.pull_model();
    node.join(&coordinator, &["token", "create", "--role", "rack"]);
    node.start_node("mlx");

    let url = format!("http://127.0.0.1:{}/v1/chat/completions", coordinator.coordinator);
    let mut id = String::new();
    eventually("it answers", SOON, || {
        let response = agent().post(&url).send_json(greedy("Name a quince.", 3)).unwrap();
        id = response.headers()["x-pomona-request-id"].to_str().unwrap().to_owned();
        response.status() == 200
    });

    let span = format!("request{{id={id}");
    for (machine, message) in [
        (&coordinator, "routed"),
        (&node, "submitted to the engine"),
        (&node, "queue ended"),
        (&node, "prefill ended"),
        (&node, "decode ended"),
    ] {
        eventually(message, SOON, || {
            let log = machine.log();
            log.lines().any(|line| line.contains(&span) && line.contains(message))
        });
        assert!(!machine.log().contains("quince"));
    }
}
