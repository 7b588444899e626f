//! The admin API's data for the dashboard: nodes, running answers, usage over time, and what needs attention.

use std::time::{SystemTime, UNIX_EPOCH};

use pomona_tests::{MODEL, Machine, SOON, eventually, get_from, greedy, hold_stream, post_to};
use serde_json::{Value, json};

use crate::coordinators::{add_coordinator, leads};
use crate::offload::{is_loaded, node};

/// Null while the coordinator does not answer.
fn get(at: &Machine, path: &str) -> Value {
    let response = at.admin("GET", &format!("/admin/v1/{path}"), &Value::Null);
    response.map_or_default(|(_, body)| body)
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or_default(Vec::as_slice)
}

fn assert_node_is_described(coordinator: &Machine, id: &str) {
    eventually("the overview describes the node", SOON, || {
        list(&get(coordinator, "overview")["nodes"]).iter().any(|node| {
            node["id"] == id
                && node["version"] == env!("CARGO_PKG_VERSION")
                && node["address"] == "127.0.0.1"
                && node["report"]["disk_free"].as_u64() > Some(0)
                && node["report"]["loaded"] == json!([MODEL])
        })
    });
    // Of several reports in one second, only the first reaches the hour's history.
    let mut history = Value::Null;
    eventually("its history has a point", SOON, || {
        history = get(coordinator, "nodes/mini/history/running/3600");
        !list(&history["nodes"][id]).is_empty()
    });
    assert_eq!(history["nodes"].as_object().unwrap().len(), 1, "{history}");
    assert_eq!(get(coordinator, "nodes/other/history/running/3600")["code"], "not_found");
}

#[test]
fn overview_series_and_attention_follow_a_cluster() {
    let since_s = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() - 3600;
    let mut first = Machine::empty();
    first.turn_off_copies_on_demand();
    first.start_coordinator();
    eventually("it leads", SOON, || leads(&first));
    let mut second = add_coordinator(&first);
    let mut mini = node(&first, "mini", "rack", "echo:20", None);
    let mut laptop = Machine::empty();
    laptop.join(&first, &["token", "create", "--name", "laptop"]);
    laptop.start_node("echo");
    eventually("the model can be reached everywhere", SOON, || {
        is_loaded(&first, "mini")
            && is_loaded(&second, "mini")
            && get_from(laptop.node, "/v1/models").1.contains(MODEL)
    });
    let [mini_id, laptop_id] = [&mini, &laptop].map(|machine| machine.node_id().trim().to_owned());
    assert_node_is_described(&first, &mini_id);

    // The first coordinator learns of the second one's answer only by asking it.
    let streams = [mini.node, laptop.node, second.coordinator].map(|port| hold_stream(port, "Count"));
    let expected = [json!(mini_id), json!(laptop_id), Value::Null]
        .map(|from| json!({ "from": from, "to": mini_id, "class": "interactive", "requests": 1 }));
    eventually("each answer has its flow", SOON, || {
        let overview = get(&first, "overview");
        let flows = list(&overview["flows"]);
        flows.len() == 3 && expected.iter().all(|flow| flows.contains(flow))
    });
    drop(streams);
    eventually("the flows end", SOON, || get(&first, "overview")["flows"] == json!([]));

    assert_eq!(post_to(first.coordinator, "/v1/chat/completions", &greedy("Hi", 5)).0, 200);
    let series = format!("usage/series/{since_s}/1800");
    eventually("the series has all four requests", SOON, || {
        // A report gathers the records at once.
        first.json(&["report"]);
        get(&first, &series)["total"]["requests"] == 4
    });
    let total = get(&first, &series)["total"].take();
    assert!(total["completion_tokens"].as_u64() >= Some(5) && total["ttft_p95_ms"].is_number(), "{total}");
    assert_eq!(get(&first, "usage/series/0/1800")["code"], "bad_request");

    laptop.stop();
    mini.stop();
    eventually("the stopped rack machine needs attention", SOON, || {
        let attention = get(&first, "attention");
        list(&attention["items"]).iter().any(|item| item["node"] == mini_id && item["severity"] == "bad")
    });

    second.stop();
    first.kill();
    first.start_coordinator();
    eventually("the series outlasts a restart", SOON, || get(&first, &series)["total"] == total);
}
