//! The manual's scrape configuration, dashboard and alert rules in a running Prometheus.

use std::fs;
use std::process::{Command, Stdio};

use pomona_rig::Process;
use pomona_tests::{Cluster, SOON, agent, eventually, free_port, get_from, greedy, installed, root, send};
use serde_json::Value;

struct Prometheus {
    _process: Process,
    port: u16,
}

impl Prometheus {
    fn start(program: &str, cluster: &Cluster) -> Self {
        let folder = cluster.state.path();
        let config = manual("prometheus.yml").replace("7711", &cluster.coordinator.to_string());
        fs::write(folder.join("prometheus.yml"), config.replace("15s", "1s")).unwrap();
        fs::write(folder.join("alerts.yml"), manual("alerts.yml")).unwrap();
        let port = free_port();
        let mut command = Command::new(program);
        command.current_dir(folder).stderr(Stdio::null());
        command.args(["--config.file=prometheus.yml", "--storage.tsdb.path=data"]);
        command.arg(format!("--web.listen-address=127.0.0.1:{port}"));
        let prometheus = Self { _process: Process::spawn(&mut command).unwrap().without_grace(), port };
        eventually("Prometheus accepts the files", SOON, || get_from(port, "/-/ready").0 == 200);
        prometheus
    }

    fn has_data(&self, query: &str) -> bool {
        let request = agent().get(format!("http://127.0.0.1:{}/api/v1/query", self.port));
        let answer: Value = request.query("query", query).call().unwrap().body_mut().read_json().unwrap();
        assert_eq!(answer["status"], "success", "{query}: {answer}");
        answer["data"]["result"].as_array().unwrap().iter().any(|series| series["value"][1] != "NaN")
    }
}

fn manual(file: &str) -> String {
    fs::read_to_string(root().join("docs/monitoring").join(file)).unwrap()
}

#[test]
#[ignore = "needs Prometheus"]
fn every_panel_has_data_and_alerts_fire() {
    let program = installed("POMONA_TEST_PROMETHEUS").display().to_string();
    let script = tempfile::NamedTempFile::new().unwrap();
    fs::write(&script, r#"{"power_watts": 20, "pressure_percent": 5, "swap_used_bytes": 1}"#).unwrap();
    let cluster = Cluster::configured("mlx", &format!("[probe]\nscript = {:?}\n", script.path()));
    let prometheus = Prometheus::start(&program, &cluster);
    // Only batch misses its budget: late interactive answers would trip the tail gate on a slow machine.
    let budgets = ["slo", "set", "batch.ttft_ms=1", "interactive.ttft_ms=60000"];
    assert!(cluster.pomona(&budgets).0);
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
