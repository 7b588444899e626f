//! Rented machines: they leave before their lease ends, with nothing of the cluster on them.

mod clocks;

use std::sync::atomic::{AtomicUsize, Ordering};

use pomona_tests::{MODEL, Machine, SOON, eventually, greedy, post_to, stream_counting_start};
use serde_json::{Value, json};

use crate::coordinators::founder;

fn names(at: &Machine) -> Vec<String> {
    let nodes = at.json(&["nodes"]);
    let nodes = nodes.as_array().cloned().unwrap_or_default();
    let name = |node: &Value| node["name"].as_str().unwrap_or_default().to_owned();
    nodes.iter().map(name).collect()
}

fn holds(at: &Machine, name: &str) -> bool {
    let nodes = at.json(&["nodes"]);
    let nodes = nodes.as_array().cloned().unwrap_or_default();
    let found = nodes.iter().find(|node| node["name"] == name);
    let models = found.and_then(|node| node["report"]["engine"]["models"].as_object());
    models.is_some_and(|models| !models.is_empty())
}

/// A rented machine that holds the model and then gets this lease, if any; its token had a long one.
fn rented(at: &Machine, name: &str, lease: &Value) -> Machine {
    let wanted = json!({ "role": "rented", "name": name, "lease": { "ends_in_s": 36_000 } });
    let (status, made) = at.admin("POST", "/admin/v1/tokens", &wanted).unwrap();
    assert_eq!(status, 200, "{made}");
    let mut machine = Machine::with_clocks();
    machine.pull_model();
    machine.json(&["join", made["token"].as_str().unwrap(), "--coordinator", &at.quic()]);
    // Slow, so that an answer outlasts a lease.
    machine.start_node("echo:100");
    eventually("it holds the model", SOON, || holds(at, name));
    set_lease(at, name, lease);
    machine
}

fn set_lease(at: &Machine, name: &str, lease: &Value) {
    let path = format!("/admin/v1/nodes/{name}/lease");
    let method = if lease.is_null() { "DELETE" } else { "PUT" };
    let (status, answer) = at.admin(method, &path, lease).unwrap();
    assert_eq!(status, 200, "{answer}");
}

/// Every file below the node's folder.
fn left(machine: &Machine) -> Vec<std::path::PathBuf> {
    let node = machine.state.path().join("node");
    std::fs::read_dir(node).into_iter().flatten().filter_map(|entry| Some(entry.ok()?.path())).collect()
}

#[test]
fn rented_machine_drains_and_wipes_before_lease_end() {
    let coordinator = founder();
    let (status, refused) = coordinator
        .admin("POST", "/admin/v1/tokens", &json!({ "role": "rack", "lease": { "ends_in_s": 60 } }))
        .unwrap();
    assert_eq!(status, 409, "{refused}");
    assert!(refused["error"].as_str().unwrap().contains("rented"), "{refused}");

    let mut rack = Machine::empty();
    rack.pull_model();
    rack.join(&coordinator, &["token", "create", "--role", "rack", "--name", "stays"]);
    let mut leaving = rented(&coordinator, "leaving", &json!({ "ends_in_s": 36_000 }));
    let copy = leaving.copy();
    let mut body = greedy("Tell me a story.", 2200);
    body["stream"] = true.into();
    body["ignore_eos"] = true.into();
    body["stream_options"] = json!({ "include_usage": true });
    let port = coordinator.coordinator;
    let started = AtomicUsize::new(0);
    let streamed = std::thread::scope(|scope| {
        let streamed = scope.spawn(|| stream_counting_start(port, &body, &started));
        eventually("the answer runs", SOON, || started.load(Ordering::Relaxed) == 1);
        rack.start_node("echo:1");
        eventually("the rack holds the model", SOON, || holds(&coordinator, "stays"));
        // Eviction begins a fifth of the drain time before the end: after 5 s. The wait below ends before the lease.
        let (ends_in_s, drain_s) = (SOON.as_secs() + 15, 5 * (SOON.as_secs() + 10));
        set_lease(&coordinator, "leaving", &json!({ "ends_in_s": ends_in_s, "drain_s": drain_s }));
        eventually("it has left", SOON, || leaving.has_ended_well());
        streamed.join().unwrap()
    });
    assert!(streamed.done && streamed.error.is_none(), "{:?}", streamed.error);
    assert_eq!(streamed.usage["completion_tokens"], 2200, "its answer went on elsewhere");
    assert_eq!(left(&leaving), Vec::<std::path::PathBuf>::new());
    eventually("it is shut out", SOON, || names(&coordinator) == ["stays"]);

    // A copy of its disk is of no use.
    let mut copy = copy;
    copy.spawn_with(&["node"], "echo");
    eventually("a copy is refused", SOON, || copy.log().contains("this node was revoked"));
}

#[test]
fn model_only_on_a_rented_machine_survives_lease_end() {
    let coordinator = founder();
    let mut leaving = rented(&coordinator, "leaving", &json!({ "ends_in_s": 36_000 }));
    let (ok, _, errors) = coordinator.pomona(&["node", "evict", "leaving"]);
    assert!(!ok && errors.contains(MODEL) && errors.contains("--yes"), "{errors}");

    // Within the last hour, and long before the drain.
    set_lease(&coordinator, "leaving", &json!({ "ends_in_s": 3000 }));
    let at_risk = || coordinator.json(&["status"])["last_copies"].clone();
    assert!(at_risk()[0]["blocked"].is_string(), "{}", at_risk());
    let mut laptop = Machine::empty();
    laptop.join(&coordinator, &["token", "create", "--name", "laptop"]);
    laptop.start_node("echo");
    eventually("the last copy is saved", SOON, || at_risk() == json!([]));

    set_lease(&coordinator, "leaving", &json!({ "ends_in_s": 100 }));
    eventually("it has left", SOON, || leaving.has_ended_well());
    assert!(left(&leaving).is_empty());
    eventually("the laptop answers", SOON, || {
        post_to(coordinator.coordinator, "/v1/chat/completions", &greedy("Hi", 4)).0 == 200
    });
}

#[test]
fn a_rented_machine_leaves_when_evicted_revoked_or_without_a_coordinator() {
    let mut coordinator = founder();
    // Without a coordinator it leaves by its own clock; an evicted one leaves at once.
    let mut alone = rented(&coordinator, "alone", &json!({ "ends_in_s": 3600 }));
    let mut evicted = rented(&coordinator, "evicted", &Value::Null);
    // The other node stores the model too, but its lease ends within the hour.
    let eviction = coordinator.json(&["node", "evict", "evicted", "--yes"]);
    assert_eq!(eviction["lost"][0]["model"], MODEL, "{eviction}");
    eventually("it has left", SOON, || evicted.has_ended_well());
    assert!(left(&evicted).is_empty());
    eventually("it is shut out", SOON, || !names(&coordinator).contains(&"evicted".to_owned()));
    // One that was off when it was shut out hears of it when it comes back.
    let mut absent = rented(&coordinator, "absent", &json!({ "ends_in_s": 36_000 }));
    absent.kill();
    let (ok, _, errors) = coordinator.pomona(&["node", "revoke", "absent"]);
    assert!(ok, "{errors}");
    absent.spawn_with(&["node"], "echo");
    eventually("it has left", SOON, || absent.has_ended_well());
    assert!(left(&absent).is_empty());
    coordinator.kill();
    alone.sleep(3600);
    // It gives coordinators twenty seconds to say something else.
    eventually("it has left by itself", SOON, || alone.has_ended_well());
    assert!(left(&alone).is_empty());
}
