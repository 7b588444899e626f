//! `pomona config show`: each setting with its source, and what the running processes or the cluster have instead.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use pomona_cluster_config::{
    Config, ConfigError, Environment, HttpEndpoint, Setting, Source, TlsRecord, TlsSource,
};
use pomona_common::StateFolder;
use serde::Serialize;
use serde_json::{Value, json};

use super::Shell;
use crate::configure::no_effect::{self, MachineFacts};
use crate::configure::variables;
use crate::host::part::Part;
use crate::host::settings::Settings;
use crate::terminal::tables;

#[derive(Debug, Serialize)]
struct Row {
    key: String,
    value: Value,
    source: &'static str,
    variable: Option<&'static str>,
    /// Values of the running parts that differ.
    running: BTreeMap<Part, Value>,
    /// The cluster's knob or service level, which is in force instead.
    #[serde(skip_serializing_if = "Option::is_none")]
    agreed: Option<u32>,
}

pub(super) fn run(shell: &Shell<'_>, json: bool) -> anyhow::Result<()> {
    let state = &shell.config.state;
    let running = Part::ALL.into_iter().filter_map(|part| {
        let settings = Settings::of_running(state, part)?;
        Some((part, of_process(state, &settings)?))
    });
    let own = in_effect(&shell.config, shell.text(), shell.environment);
    let running: Vec<_> = running.collect();
    let machine = MachineFacts::read(&shell.config, &[]);

    let all = own.iter().chain(running.iter().flat_map(|(_, settings)| settings));
    let mut notes = override_notes(all, &machine.agreed);
    notes.extend(variables::notes(&shell.config, &machine));
    let rows = rows(own, &running, &machine.agreed);
    if json {
        let file = shell.path.to_string_lossy();
        tables::print_json(
            &json!({ "file": file, "settings": rows, "notes": notes, "problems": shell.problems }),
        );
    } else {
        print(shell, &rows, &notes);
    }
    if shell.problems.is_empty() {
        return Ok(());
    }
    let problems = shell.problems.clone();
    Err(anyhow::Error::from(ConfigError { problems }).context(shell.path.display().to_string()))
}

/// The settings of a running process; `None` if its file is gone.
pub(super) fn of_process(state: &Path, settings: &Settings) -> Option<Vec<Setting>> {
    let text = settings.loaded_text().ok()?;
    let (mut config, _) = Config::inspect(&text, &settings.variables);
    config.state = state.to_owned();
    // It follows this setting of its file.
    let file = settings.file.clone().unwrap_or_else(|| StateFolder::new(state).config_file());
    let now = std::fs::read_to_string(file).unwrap_or_default();
    config.share = Config::inspect(&now, &settings.variables).0.share;
    Some(in_effect(&config, &text, &settings.variables))
}

/// The settings of a configuration, with the choices that the state folder keeps.
pub(super) fn in_effect(config: &Config, text: &str, environment: &dyn Environment) -> Vec<Setting> {
    let mut stored = config.clone();
    crate::host::settings::apply_stored(&mut stored);
    let mut overrides = Vec::new();
    for (key, before, after) in [
        ("http.coordinator", config.coordinator_http, stored.coordinator_http),
        ("quic.listen", config.quic, stored.quic),
    ] {
        if before != after {
            overrides.push((key, after.to_string(), Source::Listen));
        }
    }
    let source = match stored.tls.record(HttpEndpoint::Coordinator) {
        Some(TlsRecord::Chosen) => Source::Listen,
        Some(TlsRecord::Default) => Source::Default,
        None if stored.tls.record(HttpEndpoint::Node) == Some(&TlsRecord::Default) => Source::Default,
        _ => Source::Remembered,
    };
    match stored.tls.source().filter(|_| config.tls.configured().is_none()) {
        Some(TlsSource::Cluster) => overrides.push(("tls.issuer", "cluster".to_owned(), source)),
        Some(TlsSource::Files { certificate, key }) => {
            overrides.push(("tls.certificate", certificate.display().to_string(), source));
            overrides.push(("tls.key", key.display().to_string(), source));
        }
        None => {}
    }
    let mut settings = config.settings(text, environment);
    for (key, value, source) in overrides {
        if let Some(setting) = settings.iter_mut().find(|setting| setting.key == key) {
            setting.value = Value::String(value);
            setting.source = source;
        }
    }
    settings
}

pub(super) fn value_of(settings: &[Setting], key: &str) -> Value {
    let found = settings.iter().find(|setting| setting.key == key);
    found.map_or(Value::Null, |setting| setting.value.clone())
}

/// Names each variable, and each setting of the file, that loses to another value of the cluster.
fn override_notes<'a>(
    settings: impl Iterator<Item = &'a Setting>,
    agreed: &BTreeMap<String, u32>,
) -> BTreeSet<String> {
    let note = |Setting { key, value, source }: &Setting| {
        let agreed = agreed.get(key).filter(|agreed| *value != **agreed)?;
        let subject = match source {
            Source::Variable(name) => format!("{name}={value}"),
            Source::File => format!("{key} = {value}"),
            Source::Default | Source::Listen | Source::Remembered => return None,
        };
        Some(format!("{subject} does not take effect: {}.", no_effect::replaced_by(key, *agreed)))
    };
    settings.filter_map(note).collect()
}

fn rows(mut own: Vec<Setting>, running: &[(Part, Vec<Setting>)], agreed: &BTreeMap<String, u32>) -> Vec<Row> {
    for setting in running.iter().flat_map(|(_, settings)| settings) {
        if own.iter().all(|known| known.key != setting.key) {
            own.push(Setting { key: setting.key.clone(), value: Value::Null, source: Source::Default });
        }
    }
    let row = |Setting { key, value, source }: Setting| {
        let (source, variable) = match source {
            Source::Default => ("default", None),
            Source::File => ("file", None),
            Source::Variable(name) => ("variable", Some(name)),
            Source::Listen => ("pomona listen", None),
            Source::Remembered => ("remembered", None),
        };
        let theirs = running.iter().map(|(part, settings)| (*part, value_of(settings, &key)));
        let running = theirs.filter(|(_, theirs)| *theirs != value).collect();
        Row { agreed: agreed.get(&key).copied(), key, value, source, variable, running }
    };
    own.into_iter().map(row).collect()
}

pub(super) fn shown(value: &Value) -> String {
    match value {
        Value::Null => "-".to_owned(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

fn cells(row: &Row) -> Vec<String> {
    let source = match row.variable {
        Some(name) => format!("variable {name}"),
        None => row.source.to_owned(),
    };
    match row.agreed.filter(|agreed| row.value != *agreed) {
        Some(agreed) => vec![row.key.clone(), agreed.to_string(), format!("cluster, instead of {source}")],
        None => vec![row.key.clone(), shown(&row.value), source],
    }
}

fn print(shell: &Shell<'_>, rows: &[Row], notes: &BTreeSet<String>) {
    let missing = match shell.text {
        Some(_) => "",
        None => " (does not exist yet)",
    };
    tables::say(&format!("File: {}{missing}\n", shell.path.display()));
    tables::table(&["SETTING", "VALUE", "SOURCE"], rows.iter().map(cells).collect());
    let mut differing = Vec::new();
    for row in rows {
        for (part, value) in &row.running {
            differing.push(vec![row.key.clone(), shown(value), part.to_string()]);
        }
    }
    if !differing.is_empty() {
        tables::say("\nPomona was started with other values:\n");
        tables::table(&["SETTING", "RUNNING", "IN THE"], differing);
    }

    for note in notes {
        tables::say(&format!("\n{note}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_differences_of_running_parts_are_listed() {
        let settings = |file: &str| {
            let environment = BTreeMap::<String, String>::new();
            Config::inspect(file, &environment).0.settings(file, &environment)
        };
        let file = "[node]\nname = 'new'";
        let running =
            [(Part::Coordinator, settings(file)), (Part::Node, settings("[models.m]\nkv_bits = 8"))];
        let rows = rows(settings(file), &running, &BTreeMap::new());
        let differing = rows.iter().filter(|row| !row.running.is_empty());
        assert_eq!(
            differing.map(|row| json!([row.key, row.running])).collect::<Vec<_>>(),
            [json!(["node.name", { "node": null }]), json!(["models.m.kv_bits", { "node": 8 }])]
        );
    }

    #[test]
    fn an_agreed_value_is_shown_in_place_of_a_variable_or_the_file() {
        let file = "[engine.batch]\nqueue = 7\nprefill_chunk = 64";
        let environment = BTreeMap::from([("MLX_BATCH_BATCH_WINDOW_MS".to_owned(), "80".to_owned())]);
        let own = Config::inspect(file, &environment).0.settings(file, &environment);
        let agreed = [("window_ms", 200), ("queue", 9), ("prefill_chunk", 64), ("step_share", 50)];
        let agreed = BTreeMap::from(agreed.map(|(name, value)| (format!("engine.batch.{name}"), value)));

        assert_eq!(
            Vec::from_iter(override_notes(own.iter().chain(&own), &agreed)),
            [
                "MLX_BATCH_BATCH_WINDOW_MS=80 does not take effect: the cluster's value of 200 replaces it, \
                 which `pomona knobs set batch.window_ms=VALUE` changes.",
                "engine.batch.queue = 7 does not take effect: the cluster's value of 9 replaces it, \
                 which `pomona slo set batch.queue=VALUE` changes.",
            ]
        );
        let lines: Vec<_> = rows(own, &[], &agreed).iter().map(|row| cells(row).join(" ")).collect();
        for line in [
            "engine.batch.window_ms 200 cluster, instead of variable MLX_BATCH_BATCH_WINDOW_MS",
            "engine.batch.prefill_chunk 64 file",
            "engine.batch.step_share 50 cluster, instead of default",
        ] {
            assert!(lines.contains(&line.to_owned()), "{lines:#?}");
        }
    }
}
