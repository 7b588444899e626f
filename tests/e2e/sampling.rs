//! Sampling defaults: a model's own and their overrides hold at every endpoint.

use std::fs;

use pomona_tests::{MODEL, Machine, SOON, eventually, model_folder, post_to};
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
    let mut nodes = [(); 2].map(|()| Machine::empty());
    nodes[0].pull_model();
    let file = nodes[0].state.path().join(format!("node/models/{MODEL}/generation_config.json"));
    fs::write(&file, r#"{"temperature":0.5,"top_p":0.75,"top_k":"many"}"#).unwrap();
    for (node, name) in nodes.iter_mut().zip(["holder", "other"]) {
        node.join(&coordinator, &["token", "create", "--role", "rack", "--name", name]);
        node.start_node("echo");
    }
    let ports = [nodes[0].node, coordinator.coordinator, nodes[1].node];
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

/// The effort that the template got for a greeting with these fields. Each letter of the prompt is a token.
fn effort_at(port: u16, path: &str, fields: &Value) -> Option<&'static str> {
    let mut body = json!({ "model": "m", "stream": false });
    match path {
        "/v1/responses" => (body["input"], body["max_output_tokens"]) = ("Hi".into(), 16.into()),
        "/api/generate" => (body["prompt"], body["options"]) = ("Hi".into(), json!({ "num_predict": 1 })),
        _ => body["messages"] = json!([{ "role": "user", "content": "Hi" }]),
    }
    match path {
        "/api/chat" => body["options"] = json!({ "num_predict": 1 }),
        "/v1/chat/completions" | "/v1/messages" => body["max_tokens"] = 1.into(),
        _ => {}
    }
    body.as_object_mut()?.extend(fields.as_object()?.clone());
    let (_, answer) = post_to(port, path, &body);
    let counts = ["/usage/prompt_tokens", "/usage/input_tokens", "/input_tokens", "/prompt_eval_count"];
    let tokens = counts.into_iter().find_map(|count| answer.pointer(count)?.as_u64())?;
    ["", "low", "none", "medium"].into_iter().find(|effort| (effort.len() + "Hi".len()) as u64 == tokens)
}

#[test]
fn a_default_effort_holds_on_every_protocol_and_after_restarts() {
    let mut coordinator = Machine::empty();
    coordinator.start_coordinator();
    let mut node = Machine::empty();
    let source = node.path("source");
    model_folder::write(&source, 0);
    let template = "{{ reasoning_effort | default('') }}{% for m in messages %}{{ m.content }}{% endfor %}";
    fs::write(source.join("chat_template.jinja"), template).unwrap();
    assert!(node.pomona(&["model", "pull", "--name", "m", source.to_str().unwrap()]).0);
    node.join(&coordinator, &["token", "create", "--role", "rack"]);
    node.start_node("echo");
    let ports = [node.node, coordinator.coordinator];
    let chat_gets = |port: u16, effort: &str| {
        eventually(effort, SOON, || effort_at(port, "/v1/chat/completions", &json!({})) == Some(effort));
    };
    chat_gets(ports[1], "");

    let (ok, _, errors) = coordinator.pomona(&["model", "sampling", "m", "reasoning_effort=lots"]);
    assert!(!ok && errors.contains("none, minimal, low, medium"), "{errors}");
    assert!(coordinator.pomona(&["model", "sampling", "m", "reasoning_effort=low", "top_k=5"]).0);
    assert!(coordinator.pomona(&["model", "sampling", "m", "top_k=default"]).0);
    assert_eq!(coordinator.json(&["model", "sampling", "m"])["reasoning_effort"], "low");
    assert!(coordinator.pomona(&["model", "sampling"]).1.contains("low"));
    for port in ports {
        chat_gets(port, "low");
        for (path, own, effort) in [
            ("/v1/chat/completions", json!({ "reasoning_effort": "medium" }), "medium"),
            ("/v1/responses", json!({ "reasoning": { "effort": "medium" } }), "medium"),
            ("/v1/messages", json!({ "output_config": { "effort": "medium" } }), "medium"),
            ("/v1/messages/count_tokens", json!({ "thinking": { "type": "disabled" } }), "none"),
            ("/api/chat", json!({ "think": false }), "none"),
            ("/api/generate", json!({ "think": "medium" }), "medium"),
        ] {
            assert_eq!(effort_at(port, path, &json!({})), Some("low"), "{path}");
            assert_eq!(effort_at(port, path, &own), Some(effort), "{path}");
        }
    }

    let saved = node.path("node/told.json");
    eventually("the node saves it", SOON, || {
        fs::read_to_string(&saved).is_ok_and(|text| text.contains("efforts"))
    });
    coordinator.kill();
    node.stop();
    node.start_node("echo");
    chat_gets(ports[0], "low");
    coordinator.start_coordinator();
    chat_gets(ports[1], "low");
    eventually("it is reset", SOON, || coordinator.pomona(&["model", "sampling", "m", "--reset"]).0);
    for port in ports {
        chat_gets(port, "");
    }
}
