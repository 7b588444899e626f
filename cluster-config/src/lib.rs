//! Configuration: a TOML file and the environment into validated types, with every problem
//! named at once and before anything is opened.
//!
//! Precedence, the strongest first: environment, file, default. Where a knob has two names in
//! the environment, the one with the `MLX_BATCH_` or `POMONA_` prefix wins.
#![forbid(unsafe_code)]

mod agreed;
mod cloud;
mod descriptions;
mod disk_cache;
pub mod edit;
mod environment;
mod field;
mod file;
mod laptop;
pub mod litellm;
mod model;
mod reader;
mod settings;
mod tls;
mod tls_record;
mod values;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use pomona_common::policy::timeouts::ProgressTimeouts;
use pomona_common::request::stage::SharedPrefill;
use pomona_common::{CloudName, EngineKnobs, HostPort, ModelName, Share, SloSet, StateFolder};

pub use agreed::agreed_values;
pub use cloud::{CloudConfig, CloudKey, CloudModel, server_address};
pub use descriptions::{SettingDescription, setting_descriptions};
pub use disk_cache::DiskCacheConfig;
pub use environment::Environment;
pub use laptop::LaptopConfig;
pub use model::ModelConfig;
pub use settings::variable_names;
pub use tls::{HttpEndpoint, TlsConfig, TlsRecord, TlsSource};
pub use values::{Setting, Source, overriding_variable};

/// Small enough for a first answer within a minute, on any machine.
pub const STARTER_MODEL: &str = "HuggingFaceTB/SmolLM2-135M-Instruct";

/// Everything a process needs to know, valid as a whole.
#[derive(Debug, Clone, PartialEq)]
pub struct Config {
    /// Folder of all state.
    pub state: PathBuf,
    pub coordinator_http: SocketAddr,
    /// Address on which the coordinator listens for QUIC.
    pub quic: SocketAddr,
    pub node_http: SocketAddr,
    /// Address for serving weights.
    pub node_quic: SocketAddr,
    /// Coordinators that a node dials, in order.
    pub coordinators: Vec<HostPort>,
    /// Whether coordinators are looked for, and announced, over mDNS.
    pub mdns: bool,
    /// Whether an operator approves every node that joins, besides its token.
    pub approve_manually: bool,
    /// Whether endpoints require API keys on loopback as well, for use behind a proxy that leaves no mark.
    pub require_keys: bool,
    /// Whether a request with a proxy's mark needs an API key, once the cluster has one.
    pub proxies_need_keys: bool,
    /// Names of the API keys that open `/metrics`; without a list, keys without any limit or scope do.
    pub metrics_keys: Option<Vec<String>>,
    /// Web pages and browser extensions that may use the endpoints, by their origins.
    pub origins: Vec<String>,
    /// Whether the endpoints show a model the schema of its answer.
    pub schema_in_prompt: bool,
    pub tls: TlsConfig,
    /// Whether the swap gate counts all swap in use, whenever it came.
    pub literal_swap: bool,
    /// Whether models in demand are copied to rack and rented machines without a policy.
    pub copy_on_demand: bool,
    /// When idle rack replicas prefill a long prompt together.
    pub shared_prefill: SharedPrefill,
    /// Services outside the cluster that answer when no machine does, once they are approved.
    pub clouds: BTreeMap<CloudName, CloudConfig>,
    pub node_name: String,
    /// A running node follows changes of this one.
    pub share: Share,
    /// Whether a Mac on mains is kept from sleeping while it works, or others depend on it.
    pub keep_awake: bool,
    /// Whether a laptop that sheds work moves unmarked requests to other machines.
    pub offload: bool,
    pub laptop: LaptopConfig,
    /// Whether a laptop has the KV of its long unmarked turns copied to a rack machine's disk.
    pub standby_copies: bool,
    pub engine: EngineKind,
    /// The engine's program; `None` looks beside this program.
    pub engine_program: Option<PathBuf>,
    /// Model of the hub that `pomona up` pulls for a cluster that never had one.
    pub first_model: Option<ModelName>,
    /// Initial knobs of the engine.
    pub knobs: EngineKnobs,
    /// Whether the engine derives its KV budget from the machine's memory, and ignores the one in `knobs`.
    pub automatic_kv_budget: bool,
    pub disk_cache: DiskCacheConfig,
    /// Whether the engine drafts tokens and verifies several in one step.
    pub speculation: bool,
    /// Whether the engine ends answers that repeat themselves.
    pub loop_guard: bool,
    /// Whether an idle engine measures variants of its kernels.
    pub tune: bool,
    /// Whether models load although the self-test has found their blocks wrong.
    pub ignore_selftest: bool,
    pub models: BTreeMap<ModelName, ModelConfig>,
    /// Initial bounds of the engine's queues; the cluster sets the budgets.
    pub slos: SloSet,
    /// Time without progress after which this process ends an answer.
    pub timeouts: ProgressTimeouts,
    /// Power and memory are sampled this often.
    pub probe_interval: Duration,
    /// Whether power sensors are read at all: polling them was blamed for GPU aborts.
    pub probe_power: bool,
    /// Readings from this file instead of the machine; they say that they are scripted.
    pub probe_script: Option<PathBuf>,
    /// Moves the clocks of the process as if the machine had slept, for tests.
    pub clock_script: Option<PathBuf>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EngineKind {
    /// The `pomona-engine` program, which computes with MLX.
    Mlx,
    /// The deterministic stand-in, for benchmarks and fault tests.
    Echo { step_ms: u64 },
    /// None: the node only reports.
    None,
}

/// All problems of a configuration.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{} in the configuration:\n{}", count(.problems), list(.problems))]
pub struct ConfigError {
    /// One line each, with the name of the setting as the user wrote it.
    pub problems: Vec<String>,
}

fn count(problems: &[String]) -> String {
    match problems.len() {
        1 => "1 problem".to_owned(),
        n => format!("{n} problems"),
    }
}

fn list(problems: &[String]) -> String {
    let lines: Vec<String> = problems.iter().map(|problem| format!("  - {problem}")).collect();
    lines.join("\n")
}

impl Config {
    /// Builds the configuration from the text of a file (empty when there is none) and the
    /// environment. Opens nothing.
    ///
    /// # Errors
    /// Every problem found.
    pub fn load(file: &str, environment: &dyn Environment) -> Result<Self, ConfigError> {
        let (config, problems) = Self::inspect(file, environment);
        if problems.is_empty() { Ok(config) } else { Err(ConfigError { problems }) }
    }

    /// Like [`Config::load`], but returns what could be read beside the problems.
    pub fn inspect(file: &str, environment: &dyn Environment) -> (Self, Vec<String>) {
        let mut problems = Vec::new();
        let file = file::parse(file, &mut problems);
        let config = environment::apply(file, environment, &mut problems);
        problems.extend(
            config
                .knobs
                .problems()
                .into_iter()
                .chain(config.slos.problems())
                .map(|problem| format!("engine: {problem}")),
        );
        problems.extend(config.tls.problems());
        problems.extend(config.disk_cache.problems());
        let of_timeouts = config.timeouts.problems().into_iter();
        problems.extend(of_timeouts.map(|problem| format!("timeouts.{problem}")));
        if config.coordinator_http == config.node_http && config.node_http.port() != 0 {
            problems.push(format!("http.coordinator and http.node are both {}", config.node_http));
        }
        if config.probe_interval < Duration::from_millis(100)
            || config.probe_interval > Duration::from_mins(1)
        {
            problems.push("probe.interval_ms: must be 100 to 60000".to_owned());
        }
        (config, problems)
    }

    /// Sets the KV budget in MiB; `None` is `auto`.
    fn set_kv_budget(&mut self, mib: Option<u64>) {
        self.automatic_kv_budget = mib.is_none();
        self.knobs.kv_budget_bytes = match mib {
            Some(mib) => mib.saturating_mul(1024 * 1024),
            None => EngineKnobs::default().kv_budget_bytes,
        };
    }

    /// Address of this machine's coordinator.
    pub fn own_coordinator(&self) -> SocketAddr {
        from_here(self.quic)
    }

    /// Whether an endpoint on this address requires an API key.
    pub fn needs_keys(&self, listens: SocketAddr) -> bool {
        self.require_keys || !listens.ip().is_loopback()
    }

    /// The URL scheme for clients of an endpoint at this address. Loopback stays HTTP.
    pub fn scheme(&self, address: SocketAddr) -> &'static str {
        let is_node =
            address.port() == self.node_http.port() && address.port() != self.coordinator_http.port();
        let endpoint = if is_node { HttpEndpoint::Node } else { HttpEndpoint::Coordinator };
        match self.tls.source_of(endpoint) {
            Some(_) if !address.ip().is_loopback() => "https",
            _ => "http",
        }
    }

    pub fn state_folder(&self) -> StateFolder {
        StateFolder::new(&self.state)
    }

    /// HTTP address of this machine's node.
    pub fn own_node_http(&self) -> SocketAddr {
        from_here(self.node_http)
    }

    /// HTTP address of this machine's coordinator.
    pub fn own_http(&self) -> SocketAddr {
        from_here(self.coordinator_http)
    }
}

/// Address for reaching a local listener from this machine.
fn from_here(listens: SocketAddr) -> SocketAddr {
    let loopback: IpAddr = match listens {
        SocketAddr::V4(_) => Ipv4Addr::LOCALHOST.into(),
        SocketAddr::V6(_) => Ipv6Addr::LOCALHOST.into(),
    };
    let ip = listens.ip();
    SocketAddr::new(if ip.is_unspecified() { loopback } else { ip }, listens.port())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load(file: &str, variables: &[(&str, &str)]) -> Result<Config, ConfigError> {
        let environment: BTreeMap<String, String> =
            variables.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        Config::load(file, &environment)
    }

    #[test]
    fn defaults_are_valid() -> Result<(), ConfigError> {
        let config = load("", &[])?;
        assert_eq!(config.node_http.port(), 7710);
        assert_eq!(config.knobs.batch.window_ms, 50);
        Ok(())
    }

    #[test]
    fn env_overrides_file_and_long_name_overrides_short() -> Result<(), ConfigError> {
        let file = "[engine.batch]\nwindow_ms = 70\nmax_slots = 3\n";
        assert_eq!(load(file, &[])?.knobs.batch.window_ms, 70);
        assert_eq!(load(file, &[("BATCH_WINDOW_MS", "80")])?.knobs.batch.window_ms, 80);
        let both = [("BATCH_WINDOW_MS", "80"), ("MLX_BATCH_BATCH_WINDOW_MS", "90"), ("MAX_BATCH_SIZE", "12")];
        let config = load(file, &both)?;
        assert_eq!((config.knobs.batch.window_ms, config.knobs.batch.max_slots), (90, 12));
        Ok(())
    }

    #[test]
    fn the_kv_budget_is_automatic_unless_a_number_is_set() -> Result<(), ConfigError> {
        for (in_file, variable, fixed_mib) in [
            (None, "", None),
            (Some("\"auto\""), "", None),
            (Some("2048"), "", Some(2048)),
            (None, "2048", Some(2048)),
            (Some("\"auto\""), "512", Some(512)),
            (Some("4096"), "auto", None),
        ] {
            let file = in_file.map(|value| format!("[engine]\nkv_budget_mib = {value}\n"));
            let config = load(&file.unwrap_or_default(), &[("POMONA_KV_BUDGET_MIB", variable)])?;
            let mib = (!config.automatic_kv_budget).then_some(config.knobs.kv_budget_bytes >> 20);
            assert_eq!(mib, fixed_mib, "{in_file:?} {variable}");
        }
        let refused = load("[engine]\nkv_budget_mib = \"all\"\n", &[("POMONA_KV_BUDGET_MIB", "-1")]);
        let problems = refused.map_or_else(|error| error.problems, |_| Vec::new());
        assert_eq!(problems.len(), 2, "{problems:?}");
        assert!(problems.iter().all(|problem| problem.contains("auto")));
        Ok(())
    }

    #[test]
    fn loop_guard_and_tuning_are_on_until_switched_off() -> Result<(), ConfigError> {
        let values = |config: Config| (config.loop_guard, config.tune);
        assert_eq!(values(load("", &[])?), (true, true));
        assert_eq!(values(load("[engine]\nloop_guard = false", &[])?), (false, true));
        assert_eq!(values(load("[engine]\ntune = false", &[])?), (true, false));
        let variables = [("POMONA_LOOP_GUARD", "false"), ("POMONA_TUNE", "false")];
        assert_eq!(values(load("", &variables)?), (false, false));
        Ok(())
    }

    #[test]
    fn disk_cache_and_speculation_are_on_until_switched_off() -> Result<(), ConfigError> {
        let values = |config: Config| {
            let cache = config.disk_cache;
            let sizes = [cache.max_mib, cache.min_free_mib, cache.daily_write_mib];
            (sizes, cache.max_age_days, config.speculation)
        };
        assert_eq!(values(load("", &[])?), ([32_768, 10_240, 65_536], 7, true));
        let file = "[engine]\nspeculation = false\n\
                    [disk_cache]\nmax_mib = 1\nmin_free_mib = 2\ndaily_write_mib = 3\nmax_age_days = 4\n";
        assert_eq!(values(load(file, &[])?), ([1, 2, 3], 4, false));
        let variables = [
            ("POMONA_DISK_CACHE_MIB", "0"),
            ("POMONA_DISK_CACHE_MIN_FREE_MIB", "5"),
            ("POMONA_SPECULATION", "true"),
        ];
        assert_eq!(values(load(file, &variables)?), ([0, 5, 3], 4, true));
        let refused = load("[disk_cache]\nmax_age_days = 0\n", &[("POMONA_DISK_CACHE_MIB", "off")]);
        assert_eq!(refused.map_err(|error| error.problems.len()).err(), Some(2));
        Ok(())
    }

    #[test]
    fn timeouts_come_from_file_and_environment_and_are_checked() -> Result<(), ConfigError> {
        let file = "[timeouts]\nprogress_s = 5\nbatch_progress_s = 6\nmin_prefill_tok_s = 7\n";
        let values = |config: Config| {
            let timeouts = config.timeouts;
            [timeouts.progress_s, timeouts.batch_progress_s, timeouts.min_prefill_tok_s]
        };
        assert_eq!(values(load(file, &[])?), [5, 6, 7]);
        let variables = [
            ("POMONA_PROGRESS_TIMEOUT_S", "15"),
            ("POMONA_BATCH_PROGRESS_TIMEOUT_S", "16"),
            ("POMONA_MIN_PREFILL_TOK_S", "17"),
        ];
        assert_eq!(values(load(file, &variables)?), [15, 16, 17]);
        let refused = load("[timeouts]\nprogress_s = 0\n", &[]);
        let problems = refused.map_or_else(|error| error.problems, |_| Vec::new());
        assert_eq!(problems, ["timeouts.progress_s: must be 1 to 86400"]);
        Ok(())
    }

    #[test]
    fn quoted_oversized_and_negative_values_get_distinct_errors() {
        for (file, advice) in [
            ("[engine]\nslice_ms = \"25\"", "without quotes"),
            ("[engine]\nkv_budget_mib = \"25\"", "without quotes"),
            ("[probe]\npower = \"true\"", "without quotes"),
            ("[engine]\nslice_ms = 99999999999", "smaller"),
            ("[engine]\nslice_ms = -1", "not negative"),
        ] {
            let problems = load(file, &[]).map_or_else(|error| error.problems, |_| Vec::new());
            assert!(problems.len() == 1 && problems[0].contains(advice), "{problems:?}");
        }
    }

    #[test]
    fn tls_has_one_complete_source() -> Result<(), ConfigError> {
        let files = load("[tls]\ncertificate = \"/a.crt\"", &[("POMONA_TLS_KEY", "/a.key")])?;
        let (certificate, key) = (std::path::Path::new("/a.crt"), std::path::Path::new("/a.key"));
        assert_eq!(files.tls.source(), Some(TlsSource::Files { certificate, key }));
        let lan = SocketAddr::from(([10, 0, 0, 1], 7711));
        assert_eq!([files.scheme(lan), files.scheme(files.node_http)], ["https", "http"]);
        let issued = "[tls]\nissuer = \"cluster\"";
        assert_eq!(load(issued, &[])?.tls.source(), Some(TlsSource::Cluster));
        assert_eq!(load(issued, &[("POMONA_TLS_ISSUER", "none")])?.tls.source(), None);
        for (section, advice) in [
            ("key = '/a.key'", "both or neither"),
            ("certificate = 'a.crt'\nkey = '/a.key'", "absolute"),
            ("certificate = '/a.crt'\nkey = '/a.key'\nissuer = 'cluster'", "excludes"),
            ("issuer = 'acme'", "\"cluster\" or"),
        ] {
            let error = load(&format!("[tls]\n{section}"), &[]).unwrap_err();
            assert!(error.to_string().contains(advice), "{error}");
        }
        Ok(())
    }

    #[test]
    fn partial_class_config_keeps_other_defaults() -> Result<(), ConfigError> {
        let config = load("[engine.interactive]\nmax_slots = 5\n", &[])?;
        assert_eq!(config.knobs.interactive.window_ms, 0);
        assert_eq!(config.knobs.interactive.prefill_chunk, 256);
        Ok(())
    }

    #[test]
    fn a_quoted_key_with_dots_is_no_setting() {
        let error = load("\"node.offload\" = false", &[]).unwrap_err();
        assert_eq!(error.problems, ["node.offload: no such setting"]);
    }

    #[test]
    fn all_config_errors_are_reported_together() {
        let file = "colour = 1\n[http]\nnode = \"here\"\ncoordinator = \"nowhere\"\n[engine.batch]\nwindow_ms = -1\n";
        let result = load(file, &[("MLX_BATCH_MAX_BATCH_SIZE", "many"), ("POMONA_ENGINE", "abacus")]);
        let problems = result.map_or_else(|error| error.problems, |_| Vec::new());
        for word in [
            "colour",
            "http.node",
            "http.coordinator",
            "window_ms",
            "MLX_BATCH_MAX_BATCH_SIZE",
            "POMONA_ENGINE",
        ] {
            assert!(problems.iter().any(|problem| problem.contains(word)), "{word}: {problems:#?}");
        }
    }
}
