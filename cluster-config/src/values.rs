//! A configuration as a list of settings, by their keys in the file.

use std::collections::BTreeMap;
use std::path::Path;

use pomona_common::Class;
use serde_json::{Value, json};
use toml::Table;

use crate::tls::Issuer;
use crate::{Config, EngineKind, Environment, VARIABLES};

/// Keys and the variables that override them. Of two variables the first wins.
const OVERRIDES: &[(&str, &str)] = &[
    ("state", "POMONA_STATE"),
    ("http.coordinator", "POMONA_COORDINATOR_HTTP"),
    ("http.node", "POMONA_NODE_HTTP"),
    ("http.origins", "POMONA_ORIGINS"),
    ("tls.issuer", "POMONA_TLS_ISSUER"),
    ("tls.certificate", "POMONA_TLS_CERTIFICATE"),
    ("tls.key", "POMONA_TLS_KEY"),
    ("quic.listen", "POMONA_QUIC"),
    ("quic.node", "POMONA_NODE_QUIC"),
    ("discovery.mdns", "POMONA_MDNS"),
    ("security.require_keys", "POMONA_REQUIRE_KEYS"),
    ("coordinator.shared_prefill", "POMONA_SHARED_PREFILL"),
    ("node.name", "POMONA_NODE_NAME"),
    ("node.offload", "POMONA_OFFLOAD"),
    ("node.max_slowdown", "POMONA_MAX_SLOWDOWN"),
    ("node.prefer_faster", "POMONA_PREFER_FASTER"),
    ("node.standby_copies", "POMONA_STANDBY_COPIES"),
    ("engine.kind", "POMONA_ENGINE"),
    ("engine.program", "POMONA_ENGINE_PROGRAM"),
    ("engine.total_slots", "POMONA_TOTAL_SLOTS"),
    ("engine.kv_budget_mib", "POMONA_KV_BUDGET_MIB"),
    ("engine.speculation", "POMONA_SPECULATION"),
    ("engine.loop_guard", "POMONA_LOOP_GUARD"),
    ("engine.tune", "POMONA_TUNE"),
    ("engine.batch.window_ms", "MLX_BATCH_BATCH_WINDOW_MS"),
    ("engine.batch.window_ms", "BATCH_WINDOW_MS"),
    ("engine.batch.max_slots", "MLX_BATCH_MAX_BATCH_SIZE"),
    ("engine.batch.max_slots", "MAX_BATCH_SIZE"),
    ("engine.batch.prefill_chunk", "MLX_BATCH_BATCH_PREFILL_STEP_SIZE"),
    ("disk_cache.max_mib", "POMONA_DISK_CACHE_MIB"),
    ("disk_cache.min_free_mib", "POMONA_DISK_CACHE_MIN_FREE_MIB"),
    ("timeouts.progress_s", "POMONA_PROGRESS_TIMEOUT_S"),
    ("timeouts.batch_progress_s", "POMONA_BATCH_PROGRESS_TIMEOUT_S"),
    ("timeouts.min_prefill_tok_s", "POMONA_MIN_PREFILL_TOK_S"),
    ("probe.interval_ms", "POMONA_PROBE_INTERVAL_MS"),
    ("probe.power", "POMONA_PROBE_POWER"),
    ("probe.script", "POMONA_PROBE_SCRIPT"),
];

/// A value in effect, and where it comes from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Setting {
    /// The key in the file, or the name of a variable that has none.
    pub key: String,
    /// `Null` if it is not set.
    pub value: Value,
    pub source: Source,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    Default,
    File,
    Variable(&'static str),
    /// Chosen with `pomona listen`.
    Listen,
    /// TLS that an endpoint served at an earlier start.
    Remembered,
}

/// The variable of this environment that overrides a key.
pub fn overriding_variable(key: &str, environment: &dyn Environment) -> Option<&'static str> {
    let names = OVERRIDES.iter().filter(|(own, _)| *own == key);
    names.map(|(_, name)| *name).find(|name| environment.get(name).is_some_and(|value| !value.is_empty()))
}

/// The names of all variables that are read.
pub fn variable_names() -> impl Iterator<Item = &'static str> {
    let names = VARIABLES.iter().copied();
    names.chain(["BATCH_WINDOW_MS", "MAX_BATCH_SIZE"])
}

pub(crate) fn key_of_variable(name: &str) -> Option<&'static str> {
    let found = OVERRIDES.iter().find(|(_, own)| *own == name);
    found.map(|(key, _)| *key)
}

/// Whether a key lies in a table that the user names.
pub(crate) fn is_named(key: &str) -> bool {
    key.starts_with("models.") || key.starts_with("cloud.")
}

impl Config {
    /// Lists the settings of this configuration, which was loaded from `file` and `environment`.
    pub fn settings(&self, file: &str, environment: &dyn Environment) -> Vec<Setting> {
        let mut written = BTreeMap::new();
        flatten("", &file.parse::<Table>().unwrap_or_default(), &mut written);
        let mut settings = Vec::new();
        for (key, value) in self.values() {
            let source = match overriding_variable(&key, environment) {
                Some(name) => Source::Variable(name),
                None if written.contains_key(&key) => Source::File,
                None => Source::Default,
            };
            settings.push(Setting { key, value, source });
        }
        for (key, value) in written.into_iter().filter(|(key, _)| is_named(key)) {
            let value = match value.as_str() {
                Some(text) if may_be_secret(&key, text) => json!("(hidden)"),
                _ => value,
            };
            let source = Source::File;
            settings.push(Setting { key, value, source });
        }
        for name in variable_names().filter(|name| key_of_variable(name).is_none()) {
            if let Some(text) = environment.get(name).filter(|text| !text.is_empty()) {
                let (key, value, source) = (name.to_owned(), Value::String(text), Source::Variable(name));
                settings.push(Setting { key, value, source });
            }
        }
        settings
    }

    /// Every fixed key with its value.
    pub(crate) fn values(&self) -> Vec<(String, Value)> {
        let fixed = self.network_values().into_iter().chain(self.machine_values());
        let mut values: Vec<(String, Value)> = fixed.map(|(key, value)| (key.to_owned(), value)).collect();
        for class in Class::ALL {
            let (knobs, slo) = (self.knobs.class(class), self.slos.class(class));
            let numbers = [
                ("window_ms", json!(knobs.window_ms)),
                ("max_slots", json!(knobs.max_slots)),
                ("reserved_slots", json!(knobs.reserved_slots)),
                ("prefill_chunk", json!(knobs.prefill_chunk)),
                ("step_share", json!(knobs.step_share)),
                ("queue", json!(slo.queue)),
                ("wait_s", json!(slo.wait_s)),
            ];
            values.extend(numbers.map(|(name, value)| (format!("engine.{class}.{name}"), value)));
        }
        values
    }

    fn network_values(&self) -> Vec<(&'static str, Value)> {
        let issuer = match self.tls.issuer {
            Issuer::None => "none",
            Issuer::Cluster => "cluster",
        };
        let approve = if self.approve_manually { "manual" } else { "token" };
        let coordinators = Vec::from_iter(self.coordinators.iter().map(ToString::to_string));
        let name = Some(&self.node_name).filter(|name| !name.is_empty());
        vec![
            ("state", path(Some(self.state.as_path()))),
            ("http.coordinator", json!(self.coordinator_http.to_string())),
            ("http.node", json!(self.node_http.to_string())),
            ("http.origins", json!(self.origins)),
            ("tls.issuer", json!(issuer)),
            ("tls.certificate", path(self.tls.certificate.as_deref())),
            ("tls.key", path(self.tls.key.as_deref())),
            ("quic.listen", json!(self.quic.to_string())),
            ("quic.node", json!(self.node_quic.to_string())),
            ("discovery.mdns", json!(self.mdns)),
            ("security.approve", json!(approve)),
            ("security.require_keys", json!(self.require_keys)),
            ("security.metrics_keys", json!(self.metrics_keys)),
            ("placement.copy_on_demand", json!(self.copy_on_demand)),
            ("gates.swap.literal", json!(self.literal_swap)),
            ("coordinator.shared_prefill", json!(self.shared_prefill.as_str())),
            ("node.name", json!(name)),
            ("node.offload", json!(self.offload)),
            ("node.max_slowdown", json!(self.laptop.max_slowdown)),
            ("node.prefer_faster", json!(self.laptop.prefer_faster)),
            ("node.standby_copies", json!(self.standby_copies)),
            ("node.coordinators", json!(coordinators)),
        ]
    }

    fn machine_values(&self) -> Vec<(&'static str, Value)> {
        let kind = match self.engine {
            EngineKind::Mlx => "mlx".to_owned(),
            EngineKind::None => "none".to_owned(),
            EngineKind::Echo { step_ms: 0 } => "echo".to_owned(),
            EngineKind::Echo { step_ms } => format!("echo:{step_ms}"),
        };
        let kv_budget = match self.automatic_kv_budget {
            true => json!("auto"),
            false => json!(self.knobs.kv_budget_bytes >> 20),
        };
        let (cache, timeouts) = (&self.disk_cache, &self.timeouts);
        let interval_ms = self.probe_interval.as_millis() as u64;
        vec![
            ("disk_cache.max_mib", json!(cache.max_mib)),
            ("disk_cache.min_free_mib", json!(cache.min_free_mib)),
            ("disk_cache.daily_write_mib", json!(cache.daily_write_mib)),
            ("disk_cache.max_age_days", json!(cache.max_age_days)),
            ("timeouts.progress_s", json!(timeouts.progress_s)),
            ("timeouts.batch_progress_s", json!(timeouts.batch_progress_s)),
            ("timeouts.min_prefill_tok_s", json!(timeouts.min_prefill_tok_s)),
            ("probe.interval_ms", json!(interval_ms)),
            ("probe.power", json!(self.probe_power)),
            ("probe.script", path(self.probe_script.as_deref())),
            ("engine.kind", json!(kind)),
            ("engine.program", path(self.engine_program.as_deref())),
            ("engine.total_slots", json!(self.knobs.total_slots)),
            ("engine.kv_budget_mib", kv_budget),
            ("engine.speculation", json!(self.speculation)),
            ("engine.loop_guard", json!(self.loop_guard)),
            ("engine.tune", json!(self.tune)),
            ("engine.slice_ms", json!(self.knobs.slice_ms)),
        ]
    }
}

fn path(path: Option<&Path>) -> Value {
    json!(path.map(Path::to_string_lossy))
}

fn flatten(prefix: &str, table: &Table, values: &mut BTreeMap<String, Value>) {
    for (name, value) in table {
        let key = format!("{prefix}{name}");
        if let Some(table) = value.as_table() {
            flatten(&format!("{key}."), table, values);
        } else {
            values.insert(key, serde_json::to_value(value).unwrap_or_default());
        }
    }
}

/// No setting holds a secret, but people paste a cloud's key into its table.
fn may_be_secret(key: &str, text: &str) -> bool {
    let is_of_name = |c: char| c.is_ascii_uppercase() || c.is_ascii_digit() || c == '_';
    match key.rsplit('.').next().unwrap_or_default() {
        "url" => text.contains(['@', '?']),
        "key_env" => !text.chars().all(is_of_name),
        "key_file" => !text.contains('/'),
        "name" | "input" | "output" | "authorities" | "max_tokens_field" | "draft_model" => false,
        _ => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn setting(file: &str, variables: &[(&str, &str)], key: &str) -> (Value, Source) {
        let owned = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
        let environment: BTreeMap<String, String> = variables.iter().map(owned).collect();
        let settings = Config::inspect(file, &environment).0.settings(file, &environment);
        let found = settings.into_iter().find(|setting| setting.key == key).unwrap();
        (found.value, found.source)
    }

    #[test]
    fn a_setting_names_its_strongest_source() {
        let (key, file) = ("engine.batch.window_ms", "[engine.batch]\nwindow_ms = 70");
        assert_eq!(setting("", &[], key), (json!(50), Source::Default));
        let (short, long) = ("BATCH_WINDOW_MS", "MLX_BATCH_BATCH_WINDOW_MS");
        assert_eq!(setting(file, &[(short, "")], key), (json!(70), Source::File));
        let both = [(short, "80"), (long, "90")];
        assert_eq!(setting(file, &both, key), (json!(90), Source::Variable(long)));
    }

    #[test]
    fn each_variable_changes_the_key_that_it_is_listed_for() {
        let texts = ["200", "true", "false", "127.0.0.1:9", "cluster", "echo", "off", "http://a"];
        for (key, name) in OVERRIDES {
            let default = setting("", &[], key).0;
            let changes = |text: &&str| setting("", &[(*name, *text)], key).0 != default;
            assert!(texts.iter().any(changes), "{name}");
            assert!(variable_names().any(|known| known == *name), "{name}");
        }
    }

    #[test]
    fn a_pasted_cloud_key_is_hidden() {
        let file = "[cloud.a]\nurl = 'https://me:sk-1@a.example'\nkey_env = 'sk-1'\napi_key = 'sk-1'\n\
                    [cloud.b]\nkey_env = 'B_KEY'";
        for key in ["cloud.a.url", "cloud.a.key_env", "cloud.a.api_key"] {
            assert_eq!(setting(file, &[], key).0, "(hidden)");
        }
        assert_eq!(setting(file, &[], "cloud.b.key_env").0, "B_KEY");
    }
}
