//! A node of given programs that belongs to no cluster, listens on loopback, and lives for one request.

use std::fs::{self, File};
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::os::unix::fs::symlink;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use pomona_cluster_config::{Config, edit, variable_names};
use pomona_common::machine::report::split_blocked;
use pomona_common::{ModelRecord, ModelTask, StateFolder};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::host::installation::Installation;
use crate::host::part::Part;
use crate::host::settings::Settings;
use crate::host::wait::{try_wait_until, wait_until};
use crate::host::{interrupt, process};

/// A link in the update's folder to the node's state folder, whose path has to be short enough for sockets.
const LINK: &str = "private-node";
/// A new engine may test itself and compile kernels for minutes.
const ANSWER_TIMEOUT: Duration = Duration::from_mins(10);
/// Slowest disk that a load gets time for.
const MIN_BYTES_PER_S: u64 = 50_000_000;
const QUERY_TIMEOUT: Duration = Duration::from_secs(6);
const EXIT_TIMEOUT: Duration = Duration::from_secs(15);
/// The user's settings that concern the network.
const DROPPED_TABLES: [&str; 3] = ["tls", "discovery", "security"];
const DROPPED_VARIABLES: [&str; 4] =
    ["POMONA_COORDINATORS", "POMONA_TLS_CERTIFICATE", "POMONA_TLS_KEY", "POMONA_TLS_ISSUER"];
const OWN_VARIABLES: [(&str, &str); 6] = [
    ("POMONA_NODE_QUIC", "127.0.0.1:0"),
    ("POMONA_MDNS", "false"),
    ("POMONA_REQUIRE_KEYS", "false"),
    ("POMONA_FIRST_MODEL", "none"),
    ("POMONA_TUNE", "false"),
    ("POMONA_DISK_CACHE_MIB", "0"),
];

pub(super) struct PrivateNode<'a> {
    installation: &'a Installation,
    state: TempDir,
}

/// Ends the node of an update that was killed: its engine holds a model's memory.
pub(super) fn remove_leftover(config: &Config, installation: &Installation) -> anyhow::Result<()> {
    let link = installation.work().join(LINK);
    if let Ok(state) = fs::read_link(&link) {
        let config = Config { state, ..config.clone() };
        process::stop(&config, Part::Node)?;
        let _ = fs::remove_dir_all(config.state);
        fs::remove_file(link)?;
    }
    Ok(())
}

impl<'a> PrivateNode<'a> {
    pub(super) fn new(installation: &'a Installation) -> io::Result<Self> {
        let state = tempfile::Builder::new().prefix("pomona").tempdir()?;
        let node = Self { installation, state };
        fs::create_dir_all(node.store())?;
        symlink(node.state.path(), installation.work().join(LINK))?;
        Ok(node)
    }

    pub(super) fn store(&self) -> PathBuf {
        StateFolder::new(self.state.path()).models()
    }

    /// Starts `programs` with the settings of the machine's node, and has them answer with a model of [`Self::store`].
    pub(super) fn ask(
        &self,
        programs: &Installation,
        (config, settings): (&Config, &Settings),
        model: &ModelRecord,
    ) -> anyhow::Result<()> {
        // Free when it is dropped. The start fails if another program takes it first.
        let http = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?.local_addr()?;
        let mut command = self.command(programs, (config, settings))?;
        let child = command.env("POMONA_NODE_HTTP", http.to_string()).spawn();
        let mut child = child.with_context(|| format!("cannot run {}", programs.pomona().display()))?;
        let answered = self.wait_for_answer(&mut child, http, model);
        self.stop(&mut child, config);
        answered
    }

    fn command(
        &self,
        programs: &Installation,
        (config, settings): (&Config, &Settings),
    ) -> anyhow::Result<Command> {
        let state = self.state.path();
        let mut text = settings.loaded_text()?;
        for table in DROPPED_TABLES {
            text = edit::unset(&text, table)?;
        }
        fs::write(StateFolder::new(state).config_file(), text)?;
        let mut command = Command::new(programs.pomona());
        for name in variable_names() {
            command.env_remove(name);
        }
        command.envs(&settings.variables);
        for name in DROPPED_VARIABLES {
            command.env_remove(name);
        }
        command.envs(OWN_VARIABLES).env("POMONA_STATE", state);
        command.env("POMONA_CONFIG", StateFolder::new(state).config_file());
        let engine = config.engine_program.as_ref().and_then(|path| path.canonicalize().ok());
        if engine.is_some_and(|engine| engine.starts_with(self.installation.programs())) {
            command.env("POMONA_ENGINE_PROGRAM", programs.programs().join("pomona-engine"));
        }
        let log = File::create(StateFolder::new(state).private_node_log())?;
        command.arg("node").stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        // The terminal's signals are for the update, which would take this node's end for a failed test.
        command.process_group(0);
        Ok(command)
    }

    fn wait_for_answer(
        &self,
        child: &mut Child,
        http: SocketAddr,
        model: &ModelRecord,
    ) -> anyhow::Result<()> {
        let within = ANSWER_TIMEOUT + Duration::from_secs(model.weight_bytes / MIN_BYTES_PER_S);
        let client = Client::new(http, Instant::now() + within);
        let has_answered = try_wait_until(within, || {
            interrupt::check()?;
            if let Some(status) = child.try_wait()? {
                bail!(
                    "it ended with {status}: {}",
                    last_line(&StateFolder::new(self.state.path()).private_node_log())
                );
            }
            // The published settings show that the port is this node's.
            let is_own_port = Settings::of_running(self.state.path(), Part::Node).is_some();
            Ok(is_own_port && client.has_answer(model.name.as_str())?)
        })?;
        ensure!(has_answered, "no answer came within {within:?}");
        Ok(())
    }

    /// Returns once the engine has given its memory back.
    fn stop(&self, child: &mut Child, config: &Config) {
        let state = self.state.path().to_owned();
        let engine = pomona_node::engine_pid(&StateFolder::new(&state).node());
        if process::stop(&Config { state, ..config.clone() }, Part::Node).unwrap_or(false) {
            wait_until(EXIT_TIMEOUT, || !matches!(child.try_wait(), Ok(None)));
        }
        let _ = child.kill();
        let _ = child.wait();
        wait_until(EXIT_TIMEOUT, || !engine.is_some_and(pomona_probe::lives));
    }
}

impl Drop for PrivateNode<'_> {
    fn drop(&mut self) {
        let _ = fs::remove_file(self.installation.work().join(LINK));
    }
}

fn last_line(log: &Path) -> String {
    let log = fs::read_to_string(log).unwrap_or_default();
    log.lines().next_back().unwrap_or("no output").to_owned()
}

/// Uses only what the `/v1` of every release has.
struct Client {
    agent: ureq::Agent,
    base: String,
    deadline: Instant,
}

impl Client {
    fn new(http: SocketAddr, deadline: Instant) -> Self {
        let agent = ureq::Agent::config_builder().http_status_as_error(false).proxy(None);
        Self {
            agent: agent.timeout_global(Some(QUERY_TIMEOUT)).build().into(),
            base: format!("http://{http}/v1"),
            deadline,
        }
    }

    /// False while the node starts or loads.
    fn has_answer(&self, model: &str) -> anyhow::Result<bool> {
        let listed = self.get(&format!("models/{model}"));
        if listed["id"] != model {
            return Ok(false);
        }
        let task = serde_json::from_value(listed["task"].clone()).unwrap_or_default();
        let (route, body) = request(task, model);
        let left = self.deadline.saturating_duration_since(Instant::now());
        let post = self.agent.post(format!("{}/{route}", self.base));
        let mut response = post.config().timeout_global(Some(left)).build().send_json(body)?;
        let answer: Value = response.body_mut().read_json()?;
        if response.status().is_success() {
            return Ok(true);
        }
        let error = &answer["error"];
        if error["code"] != "model_not_loaded" && error["code"] != "overloaded" {
            let message = error["message"].as_str().unwrap_or("its request failed");
            // The advice after the cause is for clients.
            bail!("{}", message.split("; ").next().unwrap_or(message));
        }

        let ready = self.get("ready");
        let failing = ready["failing"].as_array().into_iter().flatten().filter_map(Value::as_str);
        match failing.filter_map(split_blocked).find(|(name, _)| *name == model) {
            Some((_, why)) => bail!("{why}"),
            None => Ok(false),
        }
    }

    /// `null` after any failure.
    fn get(&self, route: &str) -> Value {
        let response = self.agent.get(format!("{}/{route}", self.base)).call();
        response.and_then(|mut response| response.body_mut().read_json()).unwrap_or_default()
    }
}

/// The route and body of a least request. Two tokens take a prefill and a decode step.
fn request(task: ModelTask, model: &str) -> (&'static str, Value) {
    match task {
        ModelTask::Chat => {
            ("completions", json!({ "model": model, "prompt": "Hello", "max_tokens": 2, "ignore_eos": true }))
        }
        ModelTask::Embedding => ("embeddings", json!({ "model": model, "input": "Hello" })),
        ModelTask::Rerank => ("rerank", json!({ "model": model, "query": "Hello", "documents": ["Hello"] })),
    }
}
