//! A Prometheus process with the manual's alert rules.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use pomona_rig::Process;
use pomona_tests::{SOON, agent, eventually, free_port, get_from, installed, root};
use serde_json::Value;

pub(super) struct Prometheus {
    _process: Process,
    pub(super) port: u16,
}

impl Prometheus {
    /// Starts in `folder`, with a form of the manual's `prometheus.yml` and the port of the coordinator to scrape.
    pub(super) fn start(folder: &Path, config: &str, target: u16) -> Self {
        fs::write(folder.join("prometheus.yml"), config.replace("7711", &target.to_string())).unwrap();
        fs::write(folder.join("alerts.yml"), manual("alerts.yml")).unwrap();

        let port = free_port();
        let mut command = Command::new(program());
        command.current_dir(folder).stderr(Stdio::null());
        command.args(["--config.file=prometheus.yml", "--storage.tsdb.path=data"]);
        command.arg(format!("--web.listen-address=127.0.0.1:{port}"));
        let prometheus = Self { _process: Process::spawn(&mut command).unwrap().without_grace(), port };

        eventually("Prometheus accepts the files", SOON, || get_from(port, "/-/ready").0 == 200);
        prometheus
    }

    pub(super) fn has_data(&self, query: &str) -> bool {
        self.query(query).iter().any(|series| series["value"][1] != "NaN")
    }

    /// The values of one label in the result of a query, sorted.
    pub(super) fn labels(&self, query: &str, label: &str) -> Vec<String> {
        let value = |series: &Value| Some(series["metric"][label].as_str()?.to_owned());
        Vec::from_iter(self.query(query).iter().filter_map(value).collect::<BTreeSet<_>>())
    }

    fn query(&self, query: &str) -> Vec<Value> {
        let request = agent().get(format!("http://127.0.0.1:{}/api/v1/query", self.port));
        let answer: Value = request.query("query", query).call().unwrap().body_mut().read_json().unwrap();
        assert_eq!(answer["status"], "success", "{query}: {answer}");
        answer["data"]["result"].as_array().unwrap().clone()
    }
}

pub(super) fn program() -> PathBuf {
    installed("POMONA_TEST_PROMETHEUS")
}

pub(super) fn manual(file: &str) -> String {
    fs::read_to_string(root().join("docs/monitoring").join(file)).unwrap()
}
