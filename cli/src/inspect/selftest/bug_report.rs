//! The file of `selftest --report`, which people publish. It has chosen fields only; the error messages among them
//! come from the engine and the self-test's own processes, and are redacted.

use std::fs;
use std::path::Path;

use anyhow::Context;
use pomona_cluster_config::{Config, Environment};
use pomona_common::ModelName;
use pomona_common::machine::tuning::TuningRecord;
use serde_json::{Value, json};

use super::redaction::redact;
use super::report::Report;
use crate::host::machine::Machine;
use crate::inspect::doctor;
use crate::terminal::tables;

/// Steps that talk to no other machine. The sentences of all others are left out.
const LOCAL_STEPS: [&str; 9] = [
    "system",
    "engine",
    "kernels",
    "cluster",
    "chat",
    "killed engine",
    "equal rows",
    "ragged rows",
    "loopback",
];
/// The probe chooses its raw values for bug reports.
const SENSORS_STEP: &str = "sensors";

pub(super) struct BugReport<'a> {
    path: &'a Path,
    /// Null if the configuration does not load.
    doctor: Value,
    tuning: Vec<Value>,
    /// Names that an error message may have.
    names: Vec<String>,
}

impl<'a> BugReport<'a> {
    /// Gathers all but the self-test, and writes that: the test may bring the machine down.
    pub(super) fn begin(
        path: &'a Path,
        config: Option<&Config>,
        environment: &dyn Environment,
    ) -> anyhow::Result<Self> {
        let (without_file, _) = Config::inspect("", environment);
        let machine = config.unwrap_or(&without_file);
        let records = pomona_node::tuning::records(&machine.state);
        let home = environment.get("HOME").unwrap_or_default();
        // A Mac has two names where DHCP gives it one.
        let hosts = pomona_probe::certified_names(&pomona_probe::host_name());
        let mut names = [hosts.as_slice(), std::slice::from_ref(&machine.node_name)].concat();
        names.extend(hosts.iter().filter_map(|host| host.split('.').next()).map(str::to_owned));
        names.extend(["USER", "LOGNAME", "SUDO_USER"].into_iter().filter_map(|name| environment.get(name)));
        names.extend(Path::new(&home).file_name().map(|name| name.to_string_lossy().into_owned()));
        names.extend(records.iter().flat_map(|record| record.models.iter().cloned()));

        let models = Machine::of(machine).models_folder();
        let tuning: Vec<_> = records.iter().map(|record| tuning(record, &models, &names)).collect();
        let mut report = Self { path, doctor: Value::Null, tuning, names };
        report.write(json!({ "passed": false, "error": "it has not begun", "steps": [] }))?;
        if let Some(config) = config {
            tables::inform("Running the checks of `pomona doctor` first");
            report.doctor = doctor::summary(config);
            redact(&mut report.doctor[doctor::FIRST_START], &report.names);
        }
        report.write(json!({ "passed": false, "error": "it has not ended", "steps": [] }))?;
        Ok(report)
    }

    /// Adds the self-test, with the `error` that ended it early.
    pub(super) fn finish(self, report: &Report, error: Option<&anyhow::Error>) -> anyhow::Result<()> {
        let report = serde_json::to_value(report)?;
        let steps = report["steps"].as_array().into_iter().flatten();
        let steps: Vec<_> = steps.map(|whole| step(whole, &self.names)).collect();
        let passed = error.is_none() && report["passed"] == true;
        let mut error = json!(error.map(ToString::to_string));
        redact(&mut error, &self.names);
        self.write(
            json!({ "passed": passed, "error": error, "elapsed_ms": report["elapsed_ms"], "steps": steps }),
        )?;
        tables::inform(&format!("The report is in {}: please attach it to an issue", self.path.display()));
        Ok(())
    }

    fn write(&self, selftest: Value) -> anyhow::Result<()> {
        let mut report =
            json!({ "version": env!("CARGO_PKG_VERSION"), "doctor": self.doctor, "tuning": self.tuning });
        report["selftest"] = selftest;
        fs::write(self.path, format!("{report:#}\n"))
            .with_context(|| format!("cannot write the report to {}", self.path.display()))
    }
}

fn step(whole: &Value, names: &[String]) -> Value {
    let (name, mut step) = (whole["name"].as_str().unwrap_or_default(), whole.clone());
    if LOCAL_STEPS.contains(&name) {
        // A passed step has no foreign message, and a machine named `m4` would cost it its chip.
        let names = if whole["verdict"] == "passed" { &[] } else { names };
        redact(&mut step, names);
        step["name"] = name.into();
    } else if name != SENSORS_STEP {
        step = json!({
            "name": name, "verdict": whole["verdict"], "elapsed_ms": whole["elapsed_ms"],
            "errno": whole["details"]["errno"].as_i64(),
        });
    }
    step
}

/// A record with the sizes of its stored models in place of their names.
fn tuning(record: &TuningRecord, models: &Path, names: &[String]) -> Value {
    let sizes = |name: &String| {
        let name: ModelName = name.parse().ok()?;
        let model = pomona_node::store::recorded(&models.join(name.as_folder()), &name)?.record;
        Some(json!({
            "weight_bytes": model.weight_bytes, "kv_bytes_per_token": model.kv_bytes_per_token,
            "context": model.context,
        }))
    };
    let mut verdicts = json!(record.verdicts);
    redact(&mut verdicts, names);
    json!({
        "key": record.key, "models": record.models.iter().map(sizes).collect::<Vec<_>>(),
        "in_use": record.in_use, "pending": record.pending, "verdicts": verdicts,
        "running": record.running, "crashes": record.crashes, "step_times": record.step_times,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_local_steps_keep_their_sentences() {
        let found = |name: &str, verdict: &str| {
            let whole =
                json!({ "name": name, "verdict": verdict, "found": "Apple M4", "details": { "errno": 65 } });
            let kept = step(&whole, &["m4".to_owned()]);
            json!([kept["found"], kept["errno"]])
        };
        assert_eq!(found("system", "passed"), json!(["Apple M4", null]));
        assert_eq!(found("engine", "failed"), json!(["Apple <name>", null]));
        for name in ["coordinators", "mDNS", "a later step"] {
            assert_eq!(found(name, "failed"), json!([null, 65]));
        }
    }
}
