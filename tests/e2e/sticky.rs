//! The next turn of a conversation goes where its prefix is, although another machine has less to do.

use pomona_tests::{MODEL, Machine, SOON, agent, eventually, greedy};
use serde_json::{Value, json};

use crate::placement::holders;

fn url(at: &Machine) -> String {
    format!("http://127.0.0.1:{}/v1/chat/completions", at.coordinator)
}

/// What the cluster's endpoint answers, and the node that does.
fn ask(at: &Machine, body: &Value) -> (String, ureq::http::Response<ureq::Body>) {
    let response = agent().post(url(at)).send_json(body).unwrap();
    assert_eq!(response.status(), 200);
    let node = response.headers().get("x-pomona-node").unwrap();
    (node.to_str().unwrap().to_owned(), response)
}

#[test]
fn conversation_sticks_to_its_cached_prefix() {
    let mut coordinator = Machine::empty();
    coordinator.start_coordinator();
    let nodes = ["one", "two"].map(|name| {
        let mut node = Machine::empty();
        node.pull_model();
        node.join(&coordinator, &["token", "create", "--role", "rack", "--name", name]);
        node.start_node("echo:20");
        node
    });
    assert!(coordinator.pomona(&["model", "place", MODEL, "--replicas", "2"]).0);
    eventually("both hold it", SOON, || {
        let holders = holders(&coordinator);
        holders.len() == nodes.len() && holders.iter().all(|(_, loaded)| *loaded)
    });

    let question = "What do you think of the following orchard? ".repeat(20);
    let mut conversation = greedy(&question, 8);
    let (home, _) = ask(&coordinator, &conversation);
    // A long answer there, and none at the other one.
    let mut long = greedy("Something else", 3000);
    long["stream"] = true.into();
    let mut held = vec![ask(&coordinator, &long)];
    while held.last().is_some_and(|(node, _)| *node != home) {
        assert!(held.len() < 8, "all goes to one");
        held.push(ask(&coordinator, &long));
    }
    let _busy = held.pop();
    drop(held);
    eventually("others are answered by the other one", SOON, || {
        ask(&coordinator, &greedy("Hi", 2)).0 != home
    });

    let messages = conversation["messages"].as_array_mut().unwrap();
    messages.push(json!({ "role": "assistant", "content": "It is old." }));
    messages.push(json!({ "role": "user", "content": "How old?" }));
    for _ in 0..3 {
        assert_eq!(ask(&coordinator, &conversation).0, home);
    }
}
