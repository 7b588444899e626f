//! Where a configuration comes from. A running process publishes its own, because other shells do not have them.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, File, TryLockError};
use std::io::IsTerminal;
use std::path::{Path, PathBuf};

use anyhow::Context;
use pomona_cluster_config::{Config, Environment, HttpEndpoint, TlsConfig, variable_names};
use pomona_common::platform::is_macos;
use pomona_common::{StateFolder, durable};
use serde::{Deserialize, Serialize};

use crate::host::part::Part;

/// Variables of other programs that say how to reach the hub and clouds.
const NETWORK_VARIABLES: [&str; 7] =
    ["HF_ENDPOINT", "HTTPS_PROXY", "https_proxy", "NO_PROXY", "no_proxy", CA_FILE, CA_FOLDERS];
const CA_FILE: &str = "SSL_CERT_FILE";
const CA_FOLDERS: &str = "SSL_CERT_DIR";
/// Prefixes of the variables of MLX and of Apple's GPU driver. The engine inherits them from its node.
const ENGINE_PREFIXES: [&str; 2] = ["MLX_", "AGX_"];
/// Words in the names of credentials. Other programs use those prefixes too, as in `MLX_API_KEY`.
const SECRET_WORDS: [&str; 4] = ["KEY", "TOKEN", "SECRET", "PASSWORD"];

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Settings {
    /// The file that `--config` or POMONA_CONFIG named.
    pub(crate) file: Option<PathBuf>,
    /// The text of its configuration file at the start; `None` for a service that does not run.
    pub(crate) text: Option<String>,
    /// Pomona's own variables without the state folder, and the network's and the engine's that hold no secret.
    pub(crate) variables: BTreeMap<String, String>,
    /// `None` for a service that does not run.
    pub(crate) pid: Option<u32>,
    /// The file that its standard error goes to, where the system tells.
    pub(crate) log: Option<PathBuf>,
    #[serde(default)]
    pub(crate) on_terminal: bool,
}

/// The environment of this process.
pub(crate) struct Process;

impl Environment for Process {
    fn get(&self, name: &str) -> Option<String> {
        std::env::var(name).ok()
    }
}

/// A file of settings that stays locked while its process runs.
pub(crate) struct Published {
    path: PathBuf,
    _lock: File,
}

impl Settings {
    pub(crate) fn of_this_process(file: Option<&Path>) -> Self {
        let names = variable_names().filter(|name| *name != "POMONA_STATE");
        Self {
            file: file.map(absolute),
            text: read_text(file, &Process).ok(),
            variables: names
                .filter_map(|name| Some((name.to_owned(), std::env::var(name).ok()?)))
                .chain(network_variables(&Process).0)
                .chain(std::env::vars_os().filter_map(engine_variable))
                .collect(),
            pid: Some(std::process::id()),
            log: fs::read_link("/proc/self/fd/2").ok().filter(|path| path.is_file() && !is_macos()),
            on_terminal: std::io::stderr().is_terminal(),
        }
    }

    /// Settings of the part that runs on this state folder.
    pub(crate) fn of_running(state: &Path, part: Part) -> Option<Self> {
        let file = File::open(path(state, part)).ok()?;
        let is_running = matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock));
        serde_json::from_reader(is_running.then_some(file)?).ok()
    }

    /// Fills in what these settings leave open.
    pub(crate) fn or(self, mut defaults: Self) -> Self {
        defaults.variables.extend(self.variables);
        Self { file: self.file.or(defaults.file), variables: defaults.variables, ..self }
    }

    /// The text of the file that the process runs with.
    pub(crate) fn loaded_text(&self) -> std::io::Result<String> {
        match (&self.text, &self.file) {
            (Some(text), _) => Ok(text.clone()),
            (None, Some(file)) => fs::read_to_string(file),
            (None, None) => Ok(String::new()),
        }
    }

    /// The configuration that these settings give with the file as it is now.
    pub(crate) fn next_config(mut self, state: &Path) -> Option<Config> {
        let state = state.to_string_lossy().into_owned();
        self.variables.insert("POMONA_STATE".to_owned(), state);
        load(self.file.as_deref(), &self.variables).ok()
    }

    pub(crate) fn publish(&self, state: &Path, part: Part) -> anyhow::Result<Published> {
        let path = path(state, part);
        let partial = path.with_extension("partial");
        let file = File::create(&partial)?;
        file.try_lock()?;
        serde_json::to_writer(&file, self)?;
        // It counts only while this process holds its lock.
        durable::rename_unsynced(&partial, &path)?;
        Ok(Published { path, _lock: file })
    }
}

impl Drop for Published {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
    }
}

/// The network's variables that a service keeps, and the names of those with a login: every user can read its file.
pub(crate) fn network_variables(
    environment: &dyn Environment,
) -> (BTreeMap<String, String>, Vec<&'static str>) {
    let (mut kept, mut secret) = (BTreeMap::new(), Vec::new());
    for name in NETWORK_VARIABLES {
        let Some(mut value) = environment.get(name) else {
            continue;
        };
        let absolute_text = |path: &str| absolute(Path::new(path)).to_string_lossy().into_owned();
        if name == CA_FILE {
            value = absolute_text(&value);
        } else if name == CA_FOLDERS {
            let folders = value.split(':').filter(|folder| !folder.is_empty());
            value = folders.map(absolute_text).collect::<Vec<_>>().join(":");
        } else if value.contains('@') {
            secret.push(name);
            continue;
        }
        kept.insert(name.to_owned(), value);
    }
    (kept, secret)
}

/// Returns the variable as text if a service keeps it for its engine. Every user can read a service's file.
fn engine_variable((name, value): (OsString, OsString)) -> Option<(String, String)> {
    let (name, value) = (name.into_string().ok()?, value.into_string().ok()?);
    let has_prefix = ENGINE_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
    let is_secret = name.split('_').any(|word| SECRET_WORDS.contains(&word));
    (has_prefix && !is_secret).then_some((name, value))
}

/// The configuration of a running part, or the shell's if that part does not run.
pub(crate) fn running_config(shell: &Config, part: Part) -> Config {
    let config = Settings::of_running(&shell.state, part).and_then(|settings| {
        let mut config = Config::load(&settings.loaded_text().ok()?, &settings.variables).ok()?;
        // `pomona listen` may have turned TLS off since the start, which removes its record.
        config.state = shell.state.clone();
        config.recall_tls();
        let has_record = config.tls.record(HttpEndpoint::Coordinator).is_some();
        if part == Part::Coordinator && settings.text.is_some() && !has_record {
            config.tls = TlsConfig::default();
        }
        Some(config)
    });
    let mut config = Config { state: shell.state.clone(), ..config.unwrap_or_else(|| shell.clone()) };
    apply_stored(&mut config);
    config
}

/// Loads `file`, or else the default file if there is one.
pub(crate) fn load(file: Option<&Path>, environment: &dyn Environment) -> anyhow::Result<Config> {
    let text = read_text(file, environment)?;
    let mut config = match Config::load(&text, environment) {
        // The user has not named this file, and may not think of it.
        Err(error) if file.is_none() && !text.is_empty() => {
            let path = default_file(environment);
            return Err(anyhow::Error::from(error).context(format!("with {}", path.display())));
        }
        loaded => loaded?,
    };
    apply_stored(&mut config);
    Ok(config)
}

/// Applies the choices that the state folder keeps: open ports and TLS.
pub(crate) fn apply_stored(config: &mut Config) {
    pomona_coordinator::apply_listen_choices(config);
    config.recall_tls();
}

/// The file that is read unless another one is named.
pub(crate) fn default_file(environment: &dyn Environment) -> PathBuf {
    let (config, _) = Config::inspect("", environment);
    absolute(&config.state_folder().config_file())
}

/// The configuration file of a command: the one that `--config` or POMONA_CONFIG named, or else the default one.
pub(crate) fn file_in_use(named: Option<&Path>, environment: &dyn Environment) -> PathBuf {
    named.map_or_else(|| default_file(environment), absolute)
}

pub(crate) fn read_text(file: Option<&Path>, environment: &dyn Environment) -> anyhow::Result<String> {
    let path = file.map_or_else(|| default_file(environment), Path::to_path_buf);
    match fs::read_to_string(&path) {
        // A state folder that is missing or out of reach gets its own message from each command.
        Err(_) if file.is_none() && !path.exists() => Ok(String::new()),
        read => read.with_context(|| format!("cannot read {}", path.display())),
    }
}

pub(crate) fn absolute(path: &Path) -> PathBuf {
    std::path::absolute(path).unwrap_or_else(|_| path.to_owned())
}

fn path(state: &Path, part: Part) -> PathBuf {
    StateFolder::new(state).running_settings(part)
}

#[cfg(test)]
mod tests {
    use std::os::unix::ffi::OsStringExt;

    use super::*;

    fn variables(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
        let owned = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
        pairs.iter().map(owned).collect()
    }

    #[test]
    fn a_mirror_and_certificates_are_kept_but_no_login() {
        let public = [
            ("HF_ENDPOINT", "https://mirror.example"),
            ("NO_PROXY", ""),
            ("SSL_CERT_FILE", "/opt/homebrew/etc/openssl@3/cert.pem"),
            ("SSL_CERT_DIR", "/opt/homebrew/etc/openssl@3/certs:/opt/ca"),
        ];
        let mut shell =
            variables(&[("HTTPS_PROXY", "http://ada:pw@proxy.example:3128"), ("HF_TOKEN", "hf_a")]);
        shell.extend(variables(&public));
        assert_eq!(network_variables(&shell), (variables(&public), vec!["HTTPS_PROXY"]));
        let (kept, _) = network_variables(&variables(&[("SSL_CERT_FILE", "ca.pem")]));
        assert!(Path::new(&kept["SSL_CERT_FILE"]).is_absolute());
    }

    #[test]
    fn variables_of_mlx_and_the_gpu_driver_are_kept_but_no_credential() {
        let is_kept = |name: &str, value: OsString| engine_variable((name.into(), value)).is_some();
        for name in ["MLX_MAX_OPS_PER_BUFFER", "AGX_RELAX_CDM_CTXSTORE_TIMEOUT"] {
            assert!(is_kept(name, "1".into()), "{name}");
            assert!(is_kept(name, OsString::new()), "an empty {name} has to replace the earlier one");
            assert!(!is_kept(name, OsString::from_vec(vec![0xff])), "{name}");
        }
        for name in ["MLX_API_KEY", "MLX_HF_TOKEN", "MLXDIR", "OMLX_PORT", "PATH"] {
            assert!(!is_kept(name, "1".into()), "{name}");
        }
    }
}
