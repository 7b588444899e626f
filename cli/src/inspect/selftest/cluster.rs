//! A cluster of one for the self-test: `pomona up` as a child process, on loopback, with the tiny model.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use pomona_cluster_config::{Config, variable_names};
use pomona_common::machine::report::ClassReport;
use pomona_common::machine::selftest::DISABLE_VARIABLE;
use pomona_common::{Class, StateFolder};
use pomona_node::pull::Puller;

use super::{answers, model};
use crate::client::admin;
use crate::client::endpoint::Endpoint;
use crate::host::machine::Machine;
use crate::host::wait::wait_until;

/// Background requests that are admitted together: their window ends when so many have come.
pub(super) const ROWS: usize = 4;
/// The user's variables that say how the engine computes. Pomona's others are not passed on.
const INHERITED: [&str; 2] = [DISABLE_VARIABLE, "POMONA_ENGINE_DEVICE"];
/// Readings of an idle machine: a busy one would shed the requests.
const READINGS: &str = r#"{ "pressure_percent": 0, "memory_available_bytes": 4294967296, "on_battery": false,
    "thermal": "nominal", "swap_used_bytes": 0, "swapped_out_bytes": 0,
    "low_power": false, "indexing": false, "video": false, "capture": false }"#;
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Time for a graceful stop, in which a node ends its engine.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);
/// Lines of the log that a failed step shows.
const LOG_LINES: usize = 40;

/// Dropping it ends its processes.
pub(super) struct Cluster {
    child: Child,
    config: Config,
    log: PathBuf,
}

impl Cluster {
    pub(super) fn start(engine: &Path, folder: &Path) -> anyhow::Result<Self> {
        let [state, source, readings, file, log] =
            ["state", "model", "readings.json", "pomona.toml", "log"].map(|name| folder.join(name));
        model::write(&source)?;
        let puller = Puller { models: StateFolder::new(&state).models(), ..Puller::default() };
        puller.import(&answers::MODEL.parse()?, &source, &mut |_| {})?;
        fs::write(&readings, READINGS)?;

        // Free when they are dropped. `pomona up` ends if another program takes one first.
        let http = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?.local_addr()?;
        let quic = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?.local_addr()?;
        let text = format!(
            "[http]\ncoordinator = \"{http}\"\nnode = \"127.0.0.1:0\"\n[quic]\nlisten = \"{quic}\"\n\
             [discovery]\nmdns = false\n[node]\nname = \"selftest\"\n[probe]\npower = false\n\
             [engine]\nkv_budget_mib = 64\n[engine.background]\nwindow_ms = 10000\nmax_slots = {ROWS}\n"
        );
        fs::write(&file, &text)?;
        let config = Config { state: state.clone(), ..Config::load(&text, &BTreeMap::new())? };

        let mut command = Command::new(pomona_api::own_program()?);
        for name in variable_names().chain(["POMONA_LOG"]) {
            if !INHERITED.contains(&name) {
                command.env_remove(name);
            }
        }
        command
            .arg("up")
            .env("POMONA_CONFIG", file)
            .env("POMONA_STATE", state)
            .env("POMONA_ENGINE_PROGRAM", engine)
            .env("POMONA_PROBE_SCRIPT", readings)
            .env("POMONA_FIRST_MODEL", "none");
        let child = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(File::create(&log)?);
        let child = child.spawn().context("cannot start `pomona up`")?;
        Ok(Self { child, config, log })
    }

    /// Waits until the model answers. The caller sets the deadline.
    pub(super) async fn ready(&mut self) -> anyhow::Result<()> {
        loop {
            if let Some(status) = self.child.try_wait()? {
                bail!("`pomona up` ended ({status}): {}", self.last_log_lines().pop().unwrap_or_default());
            }
            // The admin socket shows that the ports are this cluster's.
            if Machine::of(&self.config).serves_admin() {
                let endpoint = self.endpoint();
                if tokio::task::spawn_blocking(move || endpoint.ready()).await?.is_ok() {
                    return Ok(());
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// The engine's counters of background work, once they include so many finished requests. The caller sets the
    /// deadline.
    pub(super) async fn background_report(&self, finished: u64) -> anyhow::Result<ClassReport> {
        loop {
            let config = self.config.clone();
            let status = tokio::task::spawn_blocking(move || admin::status(&config)).await??;
            let engine = status.nodes.first().and_then(|node| node.engine());
            let class = engine.and_then(|engine| engine.classes.get(&Class::Background));
            let report = class.cloned().unwrap_or_default();
            if report.finished >= finished {
                return Ok(report);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    pub(super) fn endpoint(&self) -> Endpoint {
        Endpoint::without_key(&self.config)
    }

    pub(super) fn engine_pid(&self) -> anyhow::Result<u32> {
        let pid = pomona_node::engine_pid(&Machine::of(&self.config).node_folder());
        pid.filter(|pid| pomona_probe::lives(*pid)).context("no engine runs")
    }

    pub(super) fn last_log_lines(&self) -> Vec<String> {
        let log = fs::read_to_string(&self.log).unwrap_or_default();
        let lines: Vec<_> = log.lines().map(str::to_owned).collect();
        lines[lines.len().saturating_sub(LOG_LINES)..].to_vec()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let pid = self.child.id();
        let mut runs = || matches!(self.child.try_wait(), Ok(None));
        if runs() && send_signal("TERM", pid).is_ok() {
            wait_until(STOP_TIMEOUT, || !runs());
        }
        // The node's engine ends with its pipe.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Uses the shell's own `kill`: small systems lack the program.
pub(super) fn send_signal(signal: &str, pid: u32) -> anyhow::Result<()> {
    let script = format!("kill -s {signal} {pid}");
    let output = Command::new("/bin/sh").args(["-c", &script]).output()?;
    ensure!(output.status.success(), "`{script}` failed");
    Ok(())
}
