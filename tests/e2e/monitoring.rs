//! The manual's scrape configuration, dashboard and alert rules in a running Prometheus.

mod outage;
mod prometheus;

use std::fs;
use std::process::Command;

use pomona_rig::sensors;
use pomona_tests::{Cluster, Machine, SOON, eventually, get_from, greedy, post_to, root, send};
use serde_json::Value;

use self::prometheus::{Prometheus, manual, program};

#[test]
#[ignore = "needs Prometheus"]
fn rules_fire_for_outages_and_stay_quiet_otherwise() {
    let cases = root().join("tests/e2e/monitoring/alerts_test.yml");
    let mut promtool = Command::new(program().with_file_name("promtool"));
    let output = promtool.args(["test", "rules"]).arg(cases).output().unwrap();
    let said = [output.stdout, output.stderr].concat();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&said));
}

#[test]
#[ignore = "needs Prometheus"]
fn the_sample_configuration_scrapes_over_tls_with_a_key() {
    let mut machine = Machine::empty();
    machine.set("POMONA_TLS_ISSUER", "cluster");
    machine.set("POMONA_REQUIRE_KEYS", "true");
    machine.start_coordinator();

    let folder = tempfile::tempdir().unwrap();
    let created = machine.pomona(&["key", "create", "prometheus"]).1;
    let key = created.split_whitespace().find(|word| word.starts_with("sk-pomona-")).unwrap();
    fs::write(folder.path().join("pomona.key"), format!("{key}\n")).unwrap();
    fs::write(folder.path().join("pomona.crt"), machine.pomona(&["tls", "root"]).1).unwrap();

    let mut config = manual("prometheus.yml").replace("15s", "1s");
    for setting in ["authorization:", "scheme: https", "tls_config:"] {
        let commented = format!("# {setting}");
        assert!(config.contains(&commented), "{setting}");
        config = config.replace(&commented, setting);
    }

    let prometheus = Prometheus::start(folder.path(), &config, machine.coordinator);
    eventually("a scrape succeeds", SOON, || prometheus.has_data("pomona_has_leader == 1"));
}

#[test]
#[ignore = "needs Prometheus"]
fn every_panel_has_data_and_alerts_fire() {
    let script = tempfile::NamedTempFile::new().unwrap();
    sensors::write(
        script.path(),
        &serde_json::json!({ "power_watts": 20, "pressure_percent": 5, "swap_used_bytes": 1 }),
    );
    let cluster = Cluster::configured("mlx", &format!("[probe]\nscript = {:?}\n", script.path()));
    let config = manual("prometheus.yml").replace("15s", "1s");
    let prometheus = Prometheus::start(cluster.state.path(), &config, cluster.coordinator);
    // Only batch misses its budget: late interactive answers would trip the tail gate on a slow machine.
    let budgets = ["slo", "set", "batch.ttft_ms=1", "interactive.ttft_ms=60000"];
    assert!(cluster.pomona(&budgets).0);
    // An outcome at the node's own endpoint, for the coordinator to pass on.
    assert_eq!(post_to(cluster.node, "/v1/chat/completions", &Value::Null).0, 400);
    let mut body = greedy("Count to ten", 3);
    body["stream"] = true.into();
    let mut expect_data = |query: &str| {
        // Each attempt waits for two answers of a real engine.
        eventually(query, 4 * SOON, || {
            let has_data = prometheus.has_data(query);
            for tier in ["flex", "priority"].into_iter().filter(|_| !has_data) {
                body["service_tier"] = tier.into();
                cluster.post("/v1/chat/completions", &body);
            }
            has_data
        });
    };
    let dashboard: Value = manual("dashboard.json").parse().unwrap();
    for panel in dashboard["panels"].as_array().unwrap() {
        for target in panel["targets"].as_array().unwrap() {
            expect_data(
                &target["expr"]
                    .as_str()
                    .unwrap()
                    .replace("$__rate_interval", "10m")
                    .replace("$machine", ".*"),
            );
        }
    }
    // A rule on a misspelt metric would stay silent for ever.
    let rules = manual("alerts.yml");
    let words = rules.split(|sign: char| !sign.is_alphanumeric() && sign != '_');
    words.filter(|word| word.starts_with("pomona_")).for_each(&mut expect_data);
    expect_data(r#"ALERTS{alertname="PomonaBudgetMissed"}"#);
    assert!(!prometheus.has_data(r#"ALERTS{alertstate="firing"}"#));
    assert!(!get_from(prometheus.port, "/api/v1/rules").1.contains("lastError"));

    let expect_alert = |name: &str| {
        eventually(name, SOON, || prometheus.has_data(&format!("ALERTS{{alertname=\"{name}\"}}")))
    };
    send("KILL", cluster.engine_pid());
    expect_alert("PomonaEngineKilled");
    eventually("it answers again", SOON, || cluster.post("/v1/chat/completions", &greedy("Hi", 1)).0 == 200);
    send("KILL", cluster.engine_pid());
    expect_alert("PomonaGateTripped");
}
