//! Alerts of a real outage, with the manual's own intervals and delays.

use std::time::{Duration, Instant};

use pomona_tests::{Machine, SOON, eventually, greedy, post_to, root};

use super::prometheus::{Prometheus, manual};

/// Twice the longest delay of the rules under test.
const ALERT_TIMEOUT: Duration = Duration::from_mins(10);
const REQUEST_INTERVAL: Duration = Duration::from_secs(1);
const NONE: [&str; 0] = [];

#[test]
#[ignore = "long: `cargo xtask test alerts`"]
fn a_killed_rack_node_alerts_until_it_returns_and_absent_laptops_do_not() {
    let coordinator = start_coordinator();
    let desk = start_node(&coordinator, "desk", "rack", Some("small"));
    let mut mini = start_node(&coordinator, "mini", "rack", Some("large"));
    let mut spare = start_node(&coordinator, "spare", "rack", None);
    let mut stopped = start_node(&coordinator, "stopped", "laptop", None);
    let mut sleeping = start_node(&coordinator, "sleeping", "laptop", None);
    eventually("both models answer", SOON, || {
        ask(desk.node, "small") == 200 && ask(desk.node, "large") == 200
    });

    let folder = tempfile::tempdir().unwrap();
    let prometheus = Prometheus::start(folder.path(), &manual("prometheus.yml"), coordinator.coordinator);
    let names = |query: &str| prometheus.labels(query, "name");
    let alerts = |query: &str| prometheus.labels(query, "alertname");
    let began = Instant::now();
    let wait_for = |what: &str, check: &dyn Fn() -> bool| {
        eventually(what, ALERT_TIMEOUT, || {
            std::thread::sleep(REQUEST_INTERVAL);
            check()
        });
        println!("{} s: {what}", began.elapsed().as_secs());
    };
    wait_for("all nodes are up", &|| names("pomona_node_up == 1").len() == 5);

    // These stay away to the end, which is longer than the delay of any rule about them.
    assert!(coordinator.pomona(&["node", "drain", "spare"]).0);
    spare.stop();
    stopped.stop();
    sleeping.signal("STOP");
    wait_for("laptops and a drained Mac are away, and a client errs", &|| {
        assert_eq!(ask(coordinator.coordinator, "misspelt"), 404);
        names(r#"pomona_node_state{state=~"away|lost"}"#) == ["sleeping", "spare", "stopped"]
            && prometheus.has_data(r#"pomona:request_outcomes:rate3m{outcome="rejected"} > 0"#)
    });
    assert_eq!(alerts("ALERTS"), NONE);
    assert!(prometheus.has_data("pomona_ready == 1"));

    // The requests go to a node's own endpoint, which Prometheus does not scrape.
    mini.kill();
    for alert in ["PomonaNodeLost", "PomonaRequestsFailing"] {
        wait_for(&format!("{alert} fires"), &|| {
            assert_eq!(ask(desk.node, "large"), 503);
            prometheus.has_data(&format!(r#"ALERTS{{alertname="{alert}",alertstate="firing"}}"#))
        });
    }
    assert!(prometheus.has_data("pomona_ready == 0"));
    assert_eq!(prometheus.labels("pomona_model_unavailable", "model"), ["large"]);

    mini.start_node("echo");
    wait_for("PomonaNodeLost clears", &|| names("ALERTS").is_empty());
    wait_for("all alerts clear", &|| ask(desk.node, "large") == 200 && alerts("ALERTS").is_empty());
    assert!(prometheus.has_data("pomona_ready == 1"));

    let fired = alerts(r#"count_over_time(ALERTS{alertstate="firing"}[1h])"#);
    assert_eq!(fired, ["PomonaNodeLost", "PomonaRequestsFailing"]);
    assert_eq!(names("count_over_time(ALERTS[1h])"), ["mini"], "pending ones too");
    sleeping.signal("CONT");
    sleeping.stop();
}

fn start_coordinator() -> Machine {
    let mut coordinator = Machine::empty();
    coordinator.turn_off_copies_on_demand();
    coordinator.start_coordinator();
    // Late answers on a slow machine would raise other alerts.
    let budget = ["slo", "set", "interactive.ttft_ms=60000"];
    eventually("it leads", SOON, || coordinator.pomona(&budget).0);
    coordinator
}

/// Starts a node, which has the cluster's only copy of `model`.
fn start_node(coordinator: &Machine, name: &str, role: &str, model: Option<&str>) -> Machine {
    let mut machine = Machine::empty();
    machine.join(coordinator, &["token", "create", "--role", role, "--name", name]);
    if let Some(model) = model {
        let tiny = root().join("node/engine/tests/vision/qwen3_5");
        machine.json(&["model", "pull", "--name", model, tiny.to_str().unwrap()]);
    }

    machine.start_node("echo");
    machine
}

/// The status of a short chat.
fn ask(port: u16, model: &str) -> u16 {
    let mut body = greedy("Hi", 2);
    body["model"] = model.into();
    post_to(port, "/v1/chat/completions", &body).0
}
