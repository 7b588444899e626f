//! Usable contexts, end to end: two real engines with unequal KV budgets, and one with the default.

use pomona_tests::{MODEL, Machine, SOON, agent, eventually, get_from, post_to};
use serde_json::{Value, json};

const MIB: u64 = 1 << 20;

fn start_node(coordinator: &Machine, name: &str, kv_budget_mib: &str) -> Machine {
    let mut node = Machine::empty();
    node.pull_model();
    node.join(coordinator, &["token", "create", "--role", "rack", "--name", name]);
    node.set("POMONA_KV_BUDGET_MIB", kv_budget_mib);
    node.start_node("mlx");
    node
}

/// Waits until a node has loaded the model, and returns its entry in the status.
fn loaded(coordinator: &Machine, is_it: impl Fn(&Value) -> bool) -> Value {
    let mut found = None;
    eventually("it reports a usable context", SOON, || {
        let status = coordinator.json(&["status"]);
        let mut nodes = status["nodes"].as_array().unwrap().iter();
        let has_it =
            |node: &&Value| context(node).is_some() && node["report"]["engine"]["models"][MODEL].is_object();
        found = nodes.find(|node| is_it(node)).filter(has_it).cloned();
        found.is_some()
    });
    found.unwrap()
}

fn context(node: &Value) -> Option<u64> {
    node["capacity"]["engine"]["contexts"][MODEL].as_u64()
}

/// A request for one token after a prompt of this many tokens.
fn completion(tokens: u64) -> Value {
    json!({ "model": MODEL, "prompt": " the".repeat(tokens as usize), "max_tokens": 1, "temperature": 0 })
}

fn listed(port: u16) -> Value {
    let (_, body) = get_from(port, "/v1/models");
    serde_json::from_str::<Value>(&body).unwrap()["data"][0].clone()
}

#[test]
fn prompts_route_by_context_size_or_report_the_largest() {
    let mut coordinator = Machine::empty();
    coordinator.start_coordinator();
    let small = start_node(&coordinator, "small", "16");
    let _large = start_node(&coordinator, "large", "64");
    let [of_small, of_large] =
        ["small", "large"].map(|name| loaded(&coordinator, |node| node["name"] == name));
    assert_eq!(of_small["capacity"]["engine"]["budget"]["kv"], 16 * MIB);
    let (least, largest) = (context(&of_small).unwrap(), context(&of_large).unwrap());
    assert!(0 < least && least + 1 < largest, "{least} and {largest}");

    let model = coordinator.json(&["models"])[0].clone();
    let trained = model["context"].as_u64().unwrap();
    assert!(largest < trained);
    assert_eq!(model["usable_context"], largest);
    assert_eq!(model["trained_context"], trained);
    let (_, table, _) = coordinator.pomona(&["models"]);
    let cells: Vec<&str> = table.split_whitespace().collect();
    assert!([largest, trained].iter().all(|tokens| cells.contains(&tokens.to_string().as_str())), "{table}");

    for port in [coordinator.coordinator, small.node] {
        eventually("it lists the largest context", SOON, || listed(port)["context_window"] == largest);
        assert_eq!(listed(port)["trained_context_window"], trained);

        let url = format!("http://127.0.0.1:{port}/v1/completions");
        let response = agent().post(url).send_json(completion(least)).unwrap();
        assert_eq!(response.status(), 200);
        let node = response.headers()["x-pomona-node"].to_str().unwrap();
        assert_eq!(of_large["id"], node);

        let (status, body) = post_to(port, "/v1/completions", &completion(largest + 7));
        assert_eq!(status, 400, "{body}");
        assert_eq!(body["error"]["code"], "context_length_exceeded");
        let message = body["error"]["message"].as_str().unwrap();
        for tokens in [largest + 7, largest] {
            assert!(message.contains(&tokens.to_string()), "{message}");
        }
    }
}

#[test]
fn default_kv_budget_depends_on_the_machine() {
    let mut machine = Machine::empty();
    machine.pull_model();
    machine.start_up("mlx");
    let node = loaded(&machine, |_| true);
    assert_eq!(node["capacity"]["is_automatic"], true);
    let budget = &node["capacity"]["engine"]["budget"];
    assert_ne!(budget["kv"], node["report"]["kv_budget_bytes"], "the fixed default");
    assert!(budget["kv"].as_u64().unwrap() > 0);

    let (_, metrics) = get_from(machine.node, "/metrics");
    let gauge = |name: &str| {
        let line = metrics.lines().find(|line| line.starts_with(name));
        line.and_then(|line| line.rsplit(' ').next()?.parse::<u64>().ok())
    };
    assert_eq!(gauge("pomona_engine_kv_budget_bytes"), budget["kv"].as_u64());
    assert_eq!(gauge("pomona_model_usable_context_tokens"), context(&node));
}
