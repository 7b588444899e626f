//! A machine of its own: a state folder, ports, clocks, and what is started there.

use std::path::PathBuf;
use std::process::{Command, ExitStatus};

use pomona_common::machine::capacity::RESERVE_BYTES;
use pomona_rig::{Ports, Process, cheap_engine, resources, sensors};
use serde_json::{Value, json};

use crate::lan::command_on;
use crate::memory_group::MemoryGroup;
use crate::{MODEL, ModelWeights, admin_at, host, processes, programs, real_engine};

/// No program can listen on port 0.
const CLOSED_HUB: &str = "http://127.0.0.1:0";
const GPU_FAULT: &str = "gpu-fault";
/// The commands that start a real engine without the machine's node.
const WITH_OWN_ENGINE: [&str; 2] = ["bench", "selftest"];

/// Another machine: a state folder and ports of its own, and what is started there.
pub struct Machine {
    pub state: tempfile::TempDir,
    running: Option<Process>,
    /// HTTP port of the node.
    pub node: u16,
    /// HTTP port of the coordinator.
    pub coordinator: u16,
    quic: u16,
    /// The network namespace that it is in; this machine's own loopback otherwise.
    namespace: Option<String>,
    /// Whether its clocks follow a script.
    scripted: bool,
    /// Environment of what is started there.
    variables: Vec<(&'static str, String)>,
    /// The folder of its programs.
    programs: PathBuf,
}

impl Machine {
    /// A machine without anything on it.
    pub fn empty() -> Self {
        Self::new(Ports::free(), None)
    }

    /// A machine on a LAN of the test's own, with the default ports.
    pub fn on_lan(namespace: &str) -> Self {
        let ports = Ports { node: 7710, coordinator: 7711, quic: 7712 };
        Self::new(ports, Some(namespace.to_owned()))
    }

    fn new(ports: Ports, namespace: Option<String>) -> Self {
        let Ports { node, coordinator, quic } = ports;
        let state = tempfile::tempdir().expect("a temporary folder");
        Self {
            state,
            running: None,
            node,
            coordinator,
            quic,
            namespace,
            scripted: false,
            variables: Vec::new(),
            programs: programs(),
        }
    }

    /// Installs the programs of this folder, for what is started from now on.
    pub fn install(&mut self, programs: PathBuf) {
        self.programs = programs;
    }

    /// Sets an environment variable for what is started from now on.
    pub fn set(&mut self, name: &'static str, value: impl Into<String>) {
        self.variables.push((name, value.into()));
    }

    /// Gives the machine a script of its own with these changes of the calm readings. Later calls reach a running node.
    pub fn script_sensors(&mut self, changes: &Value) {
        let script = self.path("readings.json");
        sensors::write(&script, changes);
        self.set("POMONA_PROBE_SCRIPT", script.to_string_lossy());
    }

    /// Sets a KV budget that leaves so much of the scripted memory for weights.
    pub fn leave_room_for_weights(&mut self, room_mib: u64) {
        let budget_mib = ((sensors::MEMORY_BYTES - RESERVE_BYTES) >> 20) - room_mib;
        self.set("POMONA_KV_BUDGET_MIB", budget_mib.to_string());
    }

    /// The process id of what runs there.
    pub fn pid(&self) -> u32 {
        self.running.as_ref().expect("something runs").id()
    }

    /// The process id of the engine of what runs there.
    pub fn engine_pid(&self) -> u32 {
        processes::engine(self.pid())
    }

    /// Lets the engine that runs there use this core only. macOS cannot pin processes.
    pub fn pin_engine(&self, core: usize) {
        processes::pin(self.engine_pid(), core);
    }

    /// The same for its node or coordinator.
    pub fn pin(&self, core: usize) {
        processes::pin(self.pid(), core);
    }

    /// Seconds of CPU time that its engine has used; Linux only.
    pub fn engine_cpu_s(&self) -> f64 {
        resources::cpu_s(self.engine_pid()).expect("a running engine")
    }

    /// A machine whose clocks [`Machine::sleep`] moves.
    pub fn with_clocks() -> Self {
        let mut machine = Self::empty();
        machine.scripted = true;
        machine
    }

    /// Another machine with a copy of its disk.
    pub fn copy(&self) -> Self {
        let copy = Self::empty();
        let from = self.state.path().join("node");
        // What runs there may replace a file meanwhile, and `cp` misses the one that it has listed.
        let copied = (0..5).any(|_| {
            let status = Command::new("cp").arg("-r").arg(&from).arg(copy.state.path()).status();
            status.expect("cp").success()
        });
        assert!(copied, "no copy");
        copy
    }

    /// Gives it a configuration file, read by what is started from now on.
    pub fn configure(&self, file: &str) {
        std::fs::write(self.configuration(), file).expect("a configuration");
    }

    /// Keeps its coordinator from copying models in demand, for tests in which a node must lack one.
    pub fn turn_off_copies_on_demand(&self) {
        self.configure("[placement]\ncopy_on_demand = false\n");
    }

    fn configuration(&self) -> PathBuf {
        self.state.path().join("pomona.toml")
    }

    /// From now on its clocks say that it has slept for so many seconds since the test began.
    pub fn sleep(&self, seconds: u64) {
        self.set_clocks(seconds, 0);
    }

    /// As [`Machine::sleep`], with a wall clock that is set ahead, or back by a negative number.
    pub fn set_clocks(&self, slept_s: u64, ahead_s: i64) {
        assert!(self.scripted, "its clocks follow no script");
        // In one step: an empty script would move the clocks too.
        let draft = self.clock().with_extension("new");
        std::fs::write(&draft, format!("{slept_s} {ahead_s}")).expect("a clock");
        std::fs::rename(draft, self.clock()).expect("a clock");
    }

    fn clock(&self) -> PathBuf {
        self.state.path().join("slept")
    }

    /// Sends a signal to what runs there, and to its engine: the whole machine stands
    /// still with `STOP` and goes on with `CONT`.
    pub fn signal(&self, signal: &str) {
        for pid in processes::engines(self.pid()) {
            send(signal, pid);
        }
        self.signal_alone(signal);
    }

    /// Sends a signal to what runs there, and not to what that has started.
    pub fn signal_alone(&self, signal: &str) {
        send(signal, self.pid());
    }

    /// Resident memory of what runs there, in KiB.
    pub fn rss_kib(&self) -> u64 {
        resources::rss_kib(self.pid()).expect("its memory")
    }

    /// The highest resident memory since the start, or since [`Machine::reset_peak_rss`].
    pub fn peak_rss_kib(&self) -> u64 {
        resources::peak_rss_kib(self.pid()).expect("its memory")
    }

    pub fn reset_peak_rss(&self) {
        resources::reset_peak_rss(self.pid()).expect("a process of this test");
    }

    /// How its process has ended, if the test did not end it.
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.running.as_mut()?.child().try_wait().ok()?
    }

    /// Whether what ran there has ended by itself, and well.
    pub fn has_ended_well(&mut self) -> bool {
        assert!(self.running.is_some(), "nothing runs");
        self.exit_status().is_some_and(|status| status.success())
    }

    /// Brings the default model to its store, with its usual weights.
    pub fn pull_model(&self) {
        self.pull_model_with(ModelWeights::usual());
    }

    pub fn pull_model_with(&self, weights: ModelWeights) {
        // Another version imports it in its own way.
        if self.programs == programs() {
            weights.copy_to(self.state.path());
            self.publish(MODEL);
        } else {
            self.import(MODEL, weights);
        }
    }

    /// Imports the default model with `pomona model pull`, under this name.
    pub fn pull_model_as(&self, name: &str) {
        self.import(name, ModelWeights::usual());
    }

    fn import(&self, name: &str, weights: ModelWeights) {
        let source = weights.source();
        let (ok, _, errors) =
            self.pomona(&["model", "pull", "--name", name, source.to_str().expect("a path")]);
        assert!(ok, "{errors}");
        self.publish(name);
    }

    /// Takes away the mark of an import that stands for a public model. A running node may have reported it already.
    pub fn publish(&self, name: &str) {
        let _ =
            std::fs::remove_file(self.path(&format!("node/models/{}/pomona.hub", name.replace('/', "--"))));
    }

    /// Joins with a token that `at` makes with this command, and gives what was printed.
    pub fn join(&self, at: &Machine, make: &[&str]) -> Value {
        let token = at.json(make)["token"].as_str().expect("a token").to_owned();
        self.json(&["join", &token, "--coordinator", &at.quic()])
    }

    /// Runs the `pomona` command there: whether it succeeded, its output, its errors.
    pub fn pomona(&self, arguments: &[&str]) -> (bool, String, String) {
        crate::run_to_end(self.command(arguments))
    }

    /// Runs a `pomona` command that must succeed, and reads the JSON it prints.
    pub fn json(&self, arguments: &[&str]) -> Value {
        let (ok, out, errors) = self.pomona(&[&["--json"], arguments].concat());
        assert!(ok, "{arguments:?}: {errors}");
        serde_json::from_str(&out).unwrap_or(Value::Null)
    }

    /// Starts its node with this engine (`echo`, `echo:MS`, `mlx`), as [`Machine::start_with`] does.
    pub fn start_node(&mut self, engine: &str) {
        self.start_with(&["node"], engine);
    }

    /// Starts its node in a control group, with its engine. The node reads the group's real limit.
    pub fn start_node_in(&mut self, group: &MemoryGroup, engine: &str) {
        self.script_sensors(&json!({ "memory_total_bytes": null, "memory_available_bytes": null }));
        self.start(group.confine(&self.command(&["node"])), engine);
    }

    /// Starts `pomona up` with this engine.
    pub fn start_up(&mut self, engine: &str) {
        self.start_with(&["up"], engine);
    }

    /// Starts any command that keeps running, with this engine. Returns once the endpoints answer and commands find the
    /// process. A leader, a session or a loaded model may come later.
    pub fn start_with(&mut self, arguments: &[&str], engine: &str) {
        self.start(self.command(arguments), engine);
    }

    /// As [`Machine::start_with`], but returns at once: for tests of a start that fails, or of its first moments.
    pub fn spawn_with(&mut self, arguments: &[&str], engine: &str) {
        self.spawn(self.command(arguments), engine);
    }

    /// As [`Machine::start_with`], on a GPU that [`Machine::fail_gpu`] controls.
    pub fn start_with_failing_gpu(&mut self, arguments: &[&str], engine: &str) {
        let program = |name: &str| self.programs.join(name).display().to_string();
        let words = match engine.strip_prefix("echo:") {
            Some(step_ms) => format!("{}\necho-engine\n--step-ms={step_ms}", program("pomona")),
            None => program("pomona-engine"),
        };

        let mut command = self.command(arguments);
        command.env("POMONA_ENGINE_PROGRAM", program("failing-gpu")).env("POMONA_TEST_GPU_ENGINE", words);
        command.env("POMONA_TEST_GPU_FAULT", self.path(GPU_FAULT));
        self.start(command, "mlx");
    }

    /// From now on its GPU runs out of memory at requests with so many tokens or more, or at none.
    pub fn fail_gpu(&self, tokens: Option<u32>) {
        let text = tokens.map_or_default(|tokens| tokens.to_string());
        std::fs::write(self.path(GPU_FAULT), text).expect("a file");
    }

    /// From now on the system kills its engine at requests with so many tokens or more.
    pub fn kill_engine_at(&self, tokens: u32) {
        std::fs::write(self.path(GPU_FAULT), format!("kill {tokens}")).expect("a file");
    }

    /// From now on its engine crashes at requests with so many tokens or more.
    pub fn crash_engine_at(&self, tokens: u32) {
        std::fs::write(self.path(GPU_FAULT), format!("crash {tokens}")).expect("a file");
    }

    pub fn start_coordinator(&mut self) {
        self.start_with(&["coordinator"], "none");
    }

    fn start(&mut self, command: Command, engine: &str) {
        // `up` publishes its node last. Other commands run one part, which for `join` depends on the token.
        let is_up = command.get_args().any(|word| word == "up");
        let parts: &[&str] = if is_up { &["node"] } else { &["node", "coordinator"] };
        // A test may have given the machine another state folder.
        let state = command.get_envs().find(|(name, _)| *name == "POMONA_STATE").and_then(|(_, state)| state);
        let state = PathBuf::from(state.expect("a state folder"));
        self.spawn(command, engine);

        processes::await_start(self.running.as_mut().expect("something runs"), &state, parts);
    }

    fn spawn(&mut self, mut command: Command, engine: &str) {
        let log = std::fs::OpenOptions::new()
            .create(true)
            .append(true)
            .open(self.state.path().join("log"))
            .expect("a log");
        command.stdout(log.try_clone().expect("a log")).stderr(log);
        if engine == "mlx" && self.programs == programs() {
            real_engine::configure(&mut command, self.state.path());
        }

        let running = Process::spawn(command.env("POMONA_ENGINE", engine));
        self.running = Some(running.expect("pomona is built"));
    }

    /// Ends what runs there without warning.
    pub fn kill(&mut self) {
        if let Some(running) = self.running.take() {
            running.kill();
        }
    }

    /// Ends what runs there.
    pub fn stop(&mut self) {
        self.running = None;
    }

    /// What is on its disk under this name.
    pub fn path(&self, name: &str) -> PathBuf {
        self.state.path().join(name)
    }

    /// Lets requests without a key in at the team's port, for tests whose keys only keep caches apart.
    pub fn admit_guests(&mut self) {
        self.set("POMONA_PROXIES_NEED_KEYS", "false");
    }

    /// GET on the coordinator with the owner's secret, which opens it also once there is a key.
    pub fn owners_get(&self, path: &str) -> (u16, String) {
        crate::owners_get(self.state.path(), self.coordinator, path)
    }

    /// Names of the keys that open, as its coordinator has them applied.
    pub fn keys(&self) -> Vec<String> {
        let (_, out, _) = self.pomona(&["--json", "key", "list"]);
        let listed: Value = serde_json::from_str(&out).unwrap_or_default();
        let keys = listed.as_array().cloned().unwrap_or_default();
        let mut names: Vec<String> = keys
            .iter()
            .filter(|key| key["revoked_s"].is_null())
            .filter_map(|key| Some(key["name"].as_str()?.to_owned()))
            .collect();
        names.sort();
        names
    }

    /// The id of its node.
    pub fn node_id(&self) -> String {
        std::fs::read_to_string(self.path("node/id")).unwrap_or_default()
    }

    pub fn log(&self) -> String {
        std::fs::read_to_string(self.state.path().join("log")).unwrap_or_default()
    }

    /// Where its coordinator is dialled.
    pub fn quic(&self) -> String {
        self.ports().quic_address()
    }

    fn ports(&self) -> Ports {
        Ports { node: self.node, coordinator: self.coordinator, quic: self.quic }
    }

    /// Sends a request to its coordinator's admin socket: status and answer.
    ///
    /// # Errors
    /// No coordinator listens, or the connection broke.
    pub fn admin(&self, method: &str, path: &str, body: &Value) -> std::io::Result<(u16, Value)> {
        admin_at(&self.admin_socket(), method, path, body)
    }

    /// Where its coordinator's admin API is.
    pub fn admin_socket(&self) -> PathBuf {
        self.state.path().join("admin.sock")
    }

    /// Another program, in the machine's network.
    pub fn program(&self, program: &str) -> Command {
        match &self.namespace {
            None => Command::new(program),
            Some(namespace) => command_on(namespace, program),
        }
    }

    /// The `pomona` command there, with the settings of the machine.
    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = self.program(&self.programs.join("pomona").to_string_lossy());
        let listens = if self.namespace.is_some() { "0.0.0.0" } else { "127.0.0.1" };
        host::calm_sensors(&mut command, &self.configuration());
        if self.configuration().exists() {
            command.arg("--config").arg(self.configuration());
        }
        self.ports().configure_client(&mut command, self.state.path());
        if self.programs == programs()
            && arguments.first().is_some_and(|first| WITH_OWN_ENGINE.contains(first))
        {
            cheap_engine::configure(&mut command);
        }
        command
            .args(arguments)
            .env("POMONA_MDNS", self.namespace.is_some().to_string())
            .env("POMONA_QUIC", format!("{listens}:{}", self.quic))
            .env("POMONA_NODE_QUIC", format!("{listens}:0"))
            .env("POMONA_FIRST_MODEL", "none")
            .env("NO_COLOR", "1")
            // The real hub, and the developer's token and cache of it, stay out of tests.
            .env("HF_ENDPOINT", CLOSED_HUB)
            .env("HF_TOKEN_PATH", self.path("huggingface/token"))
            .env("HF_HUB_CACHE", self.path("huggingface/hub"))
            .env_remove("HF_TOKEN")
            .env_remove("HUGGING_FACE_HUB_TOKEN")
            .envs(self.variables.iter().map(|(name, value)| (name, value)));
        if self.scripted {
            command.env("POMONA_CLOCK_SCRIPT", self.clock());
        }
        command
    }
}

/// Sends a signal to a process that the test has started.
pub fn send(signal: &str, pid: u32) {
    let sent = Command::new("kill").args([&format!("-{signal}"), &pid.to_string()]).status();
    assert!(sent.expect("kill").success());
    if signal == "STOP" {
        processes::wait_until_stopped(pid);
    }
}

/// Log lines that are printed when a test fails.
const LAST_LINES: usize = 60;

impl Drop for Machine {
    fn drop(&mut self) {
        self.stop();
        host::detach_volume(self.state.path());
        if std::thread::panicking() {
            let log = self.log();
            let lines: Vec<&str> = log.lines().collect();
            let last = lines.get(lines.len().saturating_sub(LAST_LINES)..);
            println!("{}\n", last.unwrap_or_default().join("\n"));
        }
    }
}
