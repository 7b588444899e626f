//! `pomona config show`: each setting with its source, and what the running processes have instead.

use std::collections::BTreeMap;
use std::path::Path;

use pomona_cluster_config::{
    Config, ConfigError, Environment, HttpEndpoint, Setting, Source, TlsRecord, TlsSource,
};
use pomona_common::StateFolder;
use serde::Serialize;
use serde_json::{Value, json};

use super::Shell;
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
}

pub(super) fn run(shell: &Shell<'_>, json: bool) -> anyhow::Result<()> {
    let state = &shell.config.state;
    let running = Part::ALL.into_iter().filter_map(|part| {
        let settings = Settings::of_running(state, part)?;
        Some((part, of_process(state, &settings)?))
    });
    let own = in_effect(&shell.config, shell.text(), shell.environment);
    let rows = rows(own, &Vec::from_iter(running));
    if json {
        let file = shell.path.to_string_lossy();
        tables::print_json(&json!({ "file": file, "settings": rows, "problems": shell.problems }));
    } else {
        print(shell, &rows);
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

fn rows(mut own: Vec<Setting>, running: &[(Part, Vec<Setting>)]) -> Vec<Row> {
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
        Row { key, value, source, variable, running }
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

fn print(shell: &Shell<'_>, rows: &[Row]) {
    let missing = match shell.text {
        Some(_) => "",
        None => " (does not exist yet)",
    };
    tables::say(&format!("File: {}{missing}\n", shell.path.display()));
    let cells = |row: &Row| {
        let source = match row.variable {
            Some(name) => format!("variable {name}"),
            None => row.source.to_owned(),
        };
        vec![row.key.clone(), shown(&row.value), source]
    };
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
        let rows = rows(settings(file), &running);
        let differing = rows.iter().filter(|row| !row.running.is_empty());
        assert_eq!(
            Vec::from_iter(differing.map(|row| json!([row.key, row.running]))),
            [json!(["node.name", { "node": null }]), json!(["models.m.kv_bits", { "node": 8 }])]
        );
    }
}
