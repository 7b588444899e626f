//! The environment over the file.

use std::collections::BTreeMap;
use std::path::PathBuf;

use pomona_common::HostPort;
use pomona_common::policy::timeouts::ProgressTimeouts;

use crate::Config;
use crate::disk_cache::DiskCacheConfig;
use crate::file::engine_kind;
use crate::laptop::{LaptopConfig, SLOWDOWN, is_slowdown};
use crate::reader::origin;
use crate::tls::TlsConfig;

/// Source of variables: the process, or a map in tests.
pub trait Environment {
    /// The value of a variable.
    fn get(&self, name: &str) -> Option<String>;
}

impl Environment for BTreeMap<String, String> {
    fn get(&self, name: &str) -> Option<String> {
        BTreeMap::get(self, name).cloned()
    }
}

/// Every variable that is read. docs/reference/configuration.md#variables explains them.
pub const VARIABLES: &[&str] = &[
    "POMONA_STATE",
    "POMONA_COORDINATOR_HTTP",
    "POMONA_NODE_HTTP",
    "POMONA_QUIC",
    "POMONA_NODE_QUIC",
    "POMONA_COORDINATORS",
    "POMONA_MDNS",
    "POMONA_REQUIRE_KEYS",
    "POMONA_ORIGINS",
    "POMONA_TLS_CERTIFICATE",
    "POMONA_TLS_KEY",
    "POMONA_TLS_ISSUER",
    "POMONA_NODE_NAME",
    "POMONA_OFFLOAD",
    "POMONA_MAX_SLOWDOWN",
    "POMONA_PREFER_FASTER",
    "POMONA_STANDBY_COPIES",
    "POMONA_SHARED_PREFILL",
    "POMONA_ENGINE",
    "POMONA_ENGINE_PROGRAM",
    "POMONA_ENGINE_DEVICE",
    "POMONA_ENGINE_DISABLE",
    "POMONA_ENGINE_FORCE",
    // Version 0.4.0 reads it, so it is no misspelling.
    "POMONA_ENGINE_TRY",
    "POMONA_FIRST_MODEL",
    "POMONA_KV_BUDGET_MIB",
    "POMONA_DISK_CACHE_MIB",
    "POMONA_DISK_CACHE_MIN_FREE_MIB",
    "POMONA_SPECULATION",
    "POMONA_LOOP_GUARD",
    "POMONA_TUNE",
    "POMONA_TOTAL_SLOTS",
    "POMONA_WIRE_WEIGHTS",
    "POMONA_PROGRESS_TIMEOUT_S",
    "POMONA_BATCH_PROGRESS_TIMEOUT_S",
    "POMONA_MIN_PREFILL_TOK_S",
    "POMONA_PROBE_INTERVAL_MS",
    "POMONA_PROBE_POWER",
    "POMONA_PROBE_SCRIPT",
    "POMONA_CLOCK_SCRIPT",
    "MLX_BATCH_BATCH_WINDOW_MS",
    "MLX_BATCH_MAX_BATCH_SIZE",
    "MLX_BATCH_BATCH_PREFILL_STEP_SIZE",
];

/// Applies the variables; problems are added to `problems`.
pub(crate) fn apply(mut config: Config, environment: &dyn Environment, problems: &mut Vec<String>) -> Config {
    let mut reader = Reader { environment, problems };
    if let Some(state) = reader.text("POMONA_STATE") {
        config.state = PathBuf::from(state);
    }
    if config.state.as_os_str().is_empty() {
        match environment.get("HOME") {
            Some(home) => config.state = PathBuf::from(home).join(".pomona"),
            None => config.state = PathBuf::from(".pomona"),
        }
    }
    let address = "an address and port like 127.0.0.1:7710";
    reader.parse("POMONA_COORDINATOR_HTTP", address, &mut config.coordinator_http);
    reader.parse("POMONA_NODE_HTTP", address, &mut config.node_http);
    reader.parse("POMONA_QUIC", address, &mut config.quic);
    reader.parse("POMONA_NODE_QUIC", address, &mut config.node_quic);
    reader.discovery(&mut config);
    reader.parse("POMONA_REQUIRE_KEYS", "true or false", &mut config.require_keys);
    if let Some(origins) = reader.text("POMONA_ORIGINS") {
        match origins.split(',').map(origin).collect() {
            Some(origins) => config.origins = origins,
            None => {
                let problem =
                    "POMONA_ORIGINS: must be origins like http://localhost:3000, with commas between them";
                reader.problems.push(problem.to_owned());
            }
        }
    }
    reader.tls(&mut config.tls);
    reader.parse("POMONA_NODE_NAME", "a name", &mut config.node_name);
    reader.routing(&mut config);
    if let Some(kind) = reader.text("POMONA_ENGINE") {
        match engine_kind(&kind) {
            Ok(kind) => config.engine = kind,
            Err(problem) => reader.problems.push(format!("POMONA_ENGINE: {problem}")),
        }
    }
    if let Some(program) = reader.text("POMONA_ENGINE_PROGRAM") {
        config.engine_program = Some(program.into());
    }
    reader.first_model(&mut config.first_model);
    let number = "a whole number, not negative";
    reader.kv_budget(&mut config);
    reader.disk_cache(number, &mut config.disk_cache);
    reader.engine_switches(&mut config);
    reader.timeouts(number, &mut config.timeouts);
    reader.parse("POMONA_TOTAL_SLOTS", number, &mut config.knobs.total_slots);
    let batch = &mut config.knobs.batch;
    reader.parse("BATCH_WINDOW_MS", number, &mut batch.window_ms);
    reader.parse("MLX_BATCH_BATCH_WINDOW_MS", number, &mut batch.window_ms);
    reader.parse("MAX_BATCH_SIZE", number, &mut batch.max_slots);
    reader.parse("MLX_BATCH_MAX_BATCH_SIZE", number, &mut batch.max_slots);
    reader.parse("MLX_BATCH_BATCH_PREFILL_STEP_SIZE", number, &mut batch.prefill_chunk);
    let mut interval_ms = config.probe_interval.as_millis() as u64;
    reader.parse("POMONA_PROBE_INTERVAL_MS", number, &mut interval_ms);
    config.probe_interval = std::time::Duration::from_millis(interval_ms);
    reader.parse("POMONA_PROBE_POWER", "true or false", &mut config.probe_power);
    if let Some(script) = reader.text("POMONA_PROBE_SCRIPT") {
        config.probe_script = Some(script.into());
    }
    if let Some(script) = reader.text("POMONA_CLOCK_SCRIPT") {
        config.clock_script = Some(script.into());
    }
    config
}

struct Reader<'a> {
    environment: &'a dyn Environment,
    problems: &'a mut Vec<String>,
}

impl Reader<'_> {
    fn text(&self, name: &str) -> Option<String> {
        self.environment.get(name).filter(|value| !value.is_empty())
    }

    fn discovery(&mut self, config: &mut Config) {
        self.parse("POMONA_MDNS", "true or false", &mut config.mdns);
        let Some(list) = self.text("POMONA_COORDINATORS") else {
            return;
        };
        let parse = |text: &str| HostPort::parse(text.trim(), HostPort::COORDINATOR_PORT);
        match list.split(',').map(parse).collect() {
            Ok(addresses) => config.coordinators = addresses,
            Err(error) => self.problems.push(format!("POMONA_COORDINATORS: {error}")),
        }
    }

    fn tls(&mut self, tls: &mut TlsConfig) {
        for (name, target) in
            [("POMONA_TLS_CERTIFICATE", &mut tls.certificate), ("POMONA_TLS_KEY", &mut tls.key)]
        {
            if let Some(path) = self.text(name) {
                *target = Some(path.into());
            }
        }
        self.parse("POMONA_TLS_ISSUER", "cluster or none", &mut tls.issuer);
    }

    fn routing(&mut self, config: &mut Config) {
        self.parse("POMONA_OFFLOAD", "true or false", &mut config.offload);
        self.laptop(&mut config.laptop);
        self.parse("POMONA_STANDBY_COPIES", "true or false", &mut config.standby_copies);
        self.parse("POMONA_SHARED_PREFILL", "auto, off or always", &mut config.shared_prefill);
    }

    fn laptop(&mut self, config: &mut LaptopConfig) {
        const SLOWDOWN_VARIABLE: &str = "POMONA_MAX_SLOWDOWN";
        if let Some(text) = self.text(SLOWDOWN_VARIABLE) {
            match text.trim().parse().ok().filter(|factor| is_slowdown(*factor)) {
                Some(factor) => config.max_slowdown = Some(factor),
                None => self.problems.push(format!("{SLOWDOWN_VARIABLE}: `{text}` is not {SLOWDOWN}")),
            }
        }
        self.parse("POMONA_PREFER_FASTER", "true or false", &mut config.prefer_faster);
    }

    fn first_model(&mut self, target: &mut Option<pomona_common::ModelName>) {
        if let Some(model) = target {
            self.parse("POMONA_FIRST_MODEL", "a model of the hub, or none", model);
        }
        target.take_if(|model| model.as_str() == "none");
    }

    fn engine_switches(&mut self, config: &mut Config) {
        self.parse("POMONA_SPECULATION", "true or false", &mut config.speculation);
        self.parse("POMONA_LOOP_GUARD", "true or false", &mut config.loop_guard);
        self.parse("POMONA_TUNE", "true or false", &mut config.tune);
    }

    fn kv_budget(&mut self, config: &mut Config) {
        let name = "POMONA_KV_BUDGET_MIB";
        let Some(value) = self.text(name) else {
            return;
        };
        match (value.trim(), value.trim().parse()) {
            ("auto", _) => config.set_kv_budget(None),
            (_, Ok(mib)) => config.set_kv_budget(Some(mib)),
            (_, Err(_)) => {
                let problem = format!("{name}: `{value}` is not auto or a whole number, not negative");
                self.problems.push(problem);
            }
        }
    }

    fn disk_cache(&mut self, expected: &str, cache: &mut DiskCacheConfig) {
        self.parse("POMONA_DISK_CACHE_MIB", expected, &mut cache.max_mib);
        self.parse("POMONA_DISK_CACHE_MIN_FREE_MIB", expected, &mut cache.min_free_mib);
    }

    fn timeouts(&mut self, expected: &str, timeouts: &mut ProgressTimeouts) {
        for (name, target) in [
            ("POMONA_PROGRESS_TIMEOUT_S", &mut timeouts.progress_s),
            ("POMONA_BATCH_PROGRESS_TIMEOUT_S", &mut timeouts.batch_progress_s),
            ("POMONA_MIN_PREFILL_TOK_S", &mut timeouts.min_prefill_tok_s),
        ] {
            self.parse(name, expected, target);
        }
    }

    fn parse<T: std::str::FromStr>(&mut self, name: &str, expected: &str, target: &mut T) {
        let Some(value) = self.text(name) else {
            return;
        };
        match value.trim().parse() {
            Ok(value) => *target = value,
            Err(_) => self.problems.push(format!("{name}: `{value}` is not {expected}")),
        }
    }
}
