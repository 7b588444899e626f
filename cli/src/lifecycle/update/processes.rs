//! What runs on this machine: found before an update, stopped, and started again.
//!
//! A process that was started by hand cannot return to its terminal. It is started on trial with its settings, to
//! test the programs and to end the drain, and then stopped.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use pomona_admin::shell_quoted;
use pomona_admin::status::Status;
use pomona_cluster_config::{Config, variable_names};
use serde::{Deserialize, Serialize};

use crate::client::admin;
use crate::host::machine::Machine;
use crate::host::part::Part;
use crate::host::process;
use crate::host::service::control;
use crate::host::wait::wait_until;
use crate::lifecycle::update::saved_state;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const STOP_TIMEOUT: Duration = Duration::from_secs(40);
/// Models load afterwards, so this is ample.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(90);
/// Time for which a process must stay healthy: it may crash at its first message.
const HEALTHY_FOR: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Processes {
    /// Parts that have a service, running or not.
    pub(super) services: Vec<Part>,
    running: Vec<Process>,
    /// What worked before, and so must work afterwards.
    had_leader: bool,
    was_connected: bool,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct Process {
    /// `up`, `coordinator` or `node`.
    command: String,
    is_service: bool,
    pid: Option<u32>,
    file: Option<PathBuf>,
    variables: BTreeMap<String, String>,
}

/// The processes on trial. They end when this is dropped.
pub(super) struct Trial<'a> {
    config: &'a Config,
    children: Vec<Child>,
}

impl Processes {
    pub(super) fn find(config: &Config, services: Vec<Part>, status: Option<&Status>) -> Self {
        let mut running: Vec<Process> = Vec::new();
        for part in Part::ALL {
            let Some(settings) = Machine::of(config).running(part) else {
                continue;
            };
            let is_service = services.contains(&part) && !settings.on_terminal;
            match running.last_mut().filter(|other| other.pid.is_some() && other.pid == settings.pid) {
                // Services run one part each.
                Some(both) => (both.command, both.is_service) = ("up".to_owned(), false),
                None => running.push(Process {
                    command: part.to_string(),
                    is_service,
                    pid: settings.pid,
                    file: settings.file,
                    variables: settings.variables,
                }),
            }
        }
        Self {
            services,
            running,
            had_leader: status.is_some_and(|status| status.raft.leader.is_some()),
            was_connected: status.is_some_and(|status| is_connected(config, status)),
        }
    }

    /// Adds what ran before a failed update, and has been down since.
    pub(super) fn include(&mut self, earlier: Self) {
        self.had_leader |= earlier.had_leader;
        self.was_connected |= earlier.was_connected;
        for process in earlier.running {
            if !process.parts().any(|part| self.has(part)) {
                self.running.push(process);
            }
        }
    }

    pub(super) fn has(&self, part: Part) -> bool {
        self.running.iter().flat_map(Process::parts).any(|own| own == part)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.running.is_empty()
    }

    /// The command lines that the user has to type again.
    pub(super) fn to_type(&self, config: &Config) -> Vec<String> {
        let by_hand = self.running.iter().filter(|process| !process.is_service);
        by_hand.filter(|process| !process.runs(config)).map(Process::line).collect()
    }

    pub(super) fn stop(&self, config: &Config) -> anyhow::Result<()> {
        for part in Part::ALL.into_iter().rev() {
            if self.services.contains(&part) {
                control::stop(part)?;
            }
            if Machine::of(config).pid(part).is_some() {
                process::stop(config, part)?;
            }
        }
        let is_quiet = || {
            !saved_state::is_in_use(&config.state)
                && !Part::ALL.into_iter().any(|part| Machine::of(config).runs(part))
                && !self.running.iter().any(|process| process.runs(config))
        };
        ensure!(
            wait_until(STOP_TIMEOUT, is_quiet),
            "Pomona has not stopped within {STOP_TIMEOUT:?}: end its process, and run this again"
        );
        Ok(())
    }

    /// Starts what does not run yet, and waits until all is healthy.
    pub(super) fn start<'a>(&self, config: &'a Config, pomona: &Path) -> anyhow::Result<Trial<'a>> {
        let mut trial = Trial { config, children: Vec::new() };
        let _ = fs::remove_file(config.state_folder().update_log());
        for process in self.running.iter().filter(|process| !process.runs(config)) {
            if process.is_service {
                process.parts().try_for_each(control::start)?;
            } else {
                trial.children.push(process.spawn(config, pomona)?);
            }
        }
        let (deadline, mut unhealthy_at) = (Instant::now() + HEALTH_TIMEOUT, Instant::now());
        while !self.is_empty() {
            trial.check()?;
            match self.trouble(config) {
                None if unhealthy_at.elapsed() >= HEALTHY_FOR => break,
                None => {}
                Some(trouble) if Instant::now() > deadline => bail!("{trouble} after {HEALTH_TIMEOUT:?}"),
                Some(_) => unhealthy_at = Instant::now(),
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(trial)
    }

    fn trouble(&self, config: &Config) -> Option<String> {
        if let Some(process) = self.running.iter().find(|process| !process.runs(config)) {
            return Some(format!("`pomona {}` does not run", process.command));
        }
        let status = admin::status(config).ok();
        if self.had_leader && status.as_ref().is_none_or(|status| status.raft.leader.is_none()) {
            return Some("it reaches no leading coordinator".to_owned());
        }
        let is_back = status.is_some_and(|status| is_connected(config, &status));
        (self.was_connected && !is_back).then(|| "its node is not connected".to_owned())
    }
}

impl Process {
    fn parts(&self) -> impl Iterator<Item = Part> {
        Part::ALL.into_iter().filter(move |part| self.command == "up" || self.command == part.name())
    }

    fn runs(&self, config: &Config) -> bool {
        self.parts().all(|part| Machine::of(config).runs(part))
    }

    fn line(&self) -> String {
        let Some(file) = &self.file else {
            return format!("pomona {}", self.command);
        };
        let file = shell_quoted(&file.to_string_lossy());
        format!("pomona --config {file} {}", self.command)
    }

    fn spawn(&self, config: &Config, pomona: &Path) -> anyhow::Result<Child> {
        let log = File::options().create(true).append(true).open(config.state_folder().update_log())?;
        let mut command = Command::new(pomona);
        for name in variable_names().chain(["POMONA_CONFIG"]) {
            command.env_remove(name);
        }
        if let Some(file) = &self.file {
            command.arg("--config").arg(file);
        }
        command.arg(&self.command).envs(&self.variables);
        command.env("POMONA_STATE", &config.state).env("POMONA_FIRST_MODEL", "none");
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        // The terminal's signals are for the update, which needs this process to end its drain.
        command.process_group(0);
        command.spawn().with_context(|| format!("cannot run {}", pomona.display()))
    }
}

impl Trial<'_> {
    /// Fails with the log's last line if a process has ended.
    fn check(&mut self) -> anyhow::Result<()> {
        for child in &mut self.children {
            if let Some(status) = child.try_wait()? {
                let log = fs::read_to_string(self.config.state_folder().update_log()).unwrap_or_default();
                let last = log.lines().next_back().unwrap_or("no output");
                bail!("it ended with {status}: {last}");
            }
        }
        Ok(())
    }
}

impl Drop for Trial<'_> {
    fn drop(&mut self) {
        for child in self.children.iter_mut().rev() {
            for part in Part::ALL {
                if Machine::of(self.config).pid(part) == Some(child.id()) {
                    let _ = process::stop(self.config, part);
                    wait_until(STOP_TIMEOUT, || !matches!(child.try_wait(), Ok(None)));
                }
            }
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

fn is_connected(config: &Config, status: &Status) -> bool {
    let own = config.state_folder().node_id();
    status.nodes.iter().any(|one| one.connected && Some(one.id) == own)
}
