//! Sampling defaults: a model's own and their overrides hold at every endpoint.

use std::fs;

use pomona_tests::{MODEL, Machine, SOON, eventually, post_to};
use serde_json::{Value, json};

/// Returns `temperature` and `top_p` as the Responses API reports them.
fn used(port: u16, top_p: Option<f64>) -> Value {
    let request = json!({ "model": MODEL, "input": "Hi", "max_output_tokens": 16, "top_p": top_p });
    let (_, answer) = post_to(port, "/v1/responses", &request);
    json!([answer["temperature"], answer["top_p"]])
}

#[test]
fn omitted_fields_come_from_overrides_and_then_from_the_model() {
    let mut coordinator = Machine::empty();
    coordinator.turn_off_copies_on_demand();
    coordinator.start_coordinator();
    eventually("it leads", SOON, || coordinator.pomona(&["status"]).0);
    let mut nodes = [(); 2].map(|()| Machine::empty());
    nodes[0].pull_model();
    let file = nodes[0].state.path().join(format!("node/models/{MODEL}/generation_config.json"));
    fs::write(&file, r#"{"temperature":0.5,"top_p":0.75,"top_k":"many"}"#).unwrap();
    for (node, name) in nodes.iter_mut().zip(["holder", "other"]) {
        node.join(&coordinator, &["token", "create", "--role", "rack", "--name", name]);
        node.start_node("echo");
    }
    let ports = [nodes[0].node, coordinator.coordinator, nodes[1].node];
    for machine in &nodes {
        eventually("it listens", SOON, || std::net::TcpStream::connect(("127.0.0.1", machine.node)).is_ok());
    }
    let everywhere = |what: &str, expected: Value| {
        for port in ports {
            eventually(what, SOON, || used(port, None) == expected);
        }
    };
    everywhere("the model's own values hold", json!([0.5, 0.75]));

    let sampling = |more: &[&str]| coordinator.pomona(&[&["model", "sampling"], more].concat());
    for (arguments, why) in [
        ([MODEL, "temperature=3"], "between 0 and 2"),
        ([MODEL, "heat=1"], "unknown sampling field"),
        ([MODEL, "top_k"], "FIELD=NUMBER"),
        (["no/such", "top_k=1"], "no model is named `no/such`"),
    ] {
        let (ok, _, errors) = sampling(&arguments);
        assert!(!ok && errors.contains(why), "{errors}");
    }
    assert!(sampling(&[MODEL, "temperature=0.25", "min_p=0.5"]).0);
    assert!(sampling(&[MODEL, "min_p=default"]).0);
    everywhere("the override holds", json!([0.25, 0.75]));
    assert_eq!(used(nodes[1].node, Some(1.0)), json!([0.25, 1.0]));
    let shown = nodes[1].json(&["model", "sampling", MODEL]);
    for (field, value, source) in [
        ("temperature", 0.25, "operator"),
        ("top_p", 0.75, "model"),
        ("top_k", 0.0, "built-in"),
        ("min_p", 0.0, "built-in"),
    ] {
        assert_eq!(shown["in_force"][field], json!({ "value": value, "source": source }));
    }
    assert!(sampling(&[]).1.contains("0.25"));

    assert!(sampling(&[MODEL, "--reset"]).0);
    everywhere("the override is gone", json!([0.5, 0.75]));
}
