//! Child processes that end with their owner.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};

use crate::http;

/// Time from SIGTERM to SIGKILL.
const GRACE: Duration = Duration::from_secs(10);
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Bound of a start on a busy machine. Python's servers import a hundred packages before they listen.
pub const READY_TIMEOUT: Duration = Duration::from_mins(4);
const READY_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A child process. Dropping it sends SIGTERM, so that it ends its own children, and later SIGKILL.
#[derive(Debug)]
pub struct Process {
    child: Child,
    has_grace: bool,
    log: Option<PathBuf>,
}

impl Process {
    /// Starts a command as it is.
    ///
    /// # Errors
    /// The program cannot start.
    pub fn spawn(command: &mut Command) -> anyhow::Result<Self> {
        let spawned = command.spawn();
        Ok(Self {
            child: spawned.with_context(|| format!("cannot start {:?}", command.get_program()))?,
            has_grace: true,
            log: None,
        })
    }

    /// Starts a command without input, and with its output in a new file.
    ///
    /// # Errors
    /// The file cannot be written, or the program cannot start.
    pub fn start(command: &mut Command, log: &Path) -> anyhow::Result<Self> {
        let file = File::create(log)?;
        command.stdout(file.try_clone()?).stderr(file).stdin(Stdio::null());
        let mut process = Self::spawn(command)?;
        process.log = Some(log.to_owned());
        Ok(process)
    }

    /// As [`Process::start`], and waits until it answers at a URL.
    ///
    /// # Errors
    /// It does not start, or does not become ready.
    pub fn serve(command: &mut Command, log: &Path, ready_url: &str) -> anyhow::Result<Self> {
        let mut process = Self::start(command, log)?;
        process.wait_for(ready_url, READY_TIMEOUT)?;
        Ok(process)
    }

    /// Makes the drop send SIGKILL at once.
    pub fn without_grace(mut self) -> Self {
        self.has_grace = false;
        self
    }

    /// Waits until a URL answers with success.
    ///
    /// # Errors
    /// The process ends first, or the time is over.
    pub fn wait_for(&mut self, url: &str, timeout: Duration) -> anyhow::Result<()> {
        let hint = match &self.log {
            Some(log) => format!(": see {}", log.display()),
            None => String::new(),
        };
        let agent = http::agent_with_timeout(timeout);
        let deadline = Instant::now() + timeout;
        while Instant::now() < deadline {
            let response = agent.get(url).call();
            if response.is_ok_and(|response| response.status().is_success()) {
                return Ok(());
            }
            if let Some(status) = self.child.try_wait()? {
                bail!("the server ended with {status}{hint}");
            }
            std::thread::sleep(READY_POLL_INTERVAL);
        }
        bail!("{url} does not become ready{hint}")
    }

    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// For its pipes and its exit status.
    pub fn child(&mut self) -> &mut Child {
        &mut self.child
    }

    pub fn has_ended(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(Some(_)))
    }

    /// Ends it without warning.
    pub fn kill(self) {
        drop(self.without_grace());
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // The id of a process that has ended may belong to another one by now.
        if self.has_grace && !self.has_ended() {
            let _ = Command::new("kill").arg(self.id().to_string()).status();
            let deadline = Instant::now() + GRACE;
            while !self.has_ended() && Instant::now() < deadline {
                std::thread::sleep(EXIT_POLL_INTERVAL);
            }
        }
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Appends a command to a program that runs it, and gives that program the command's environment.
pub fn wrapped(mut wrapper: Command, command: &Command) -> Command {
    wrapper.arg(command.get_program()).args(command.get_args());
    for (name, value) in command.get_envs() {
        match value {
            Some(value) => wrapper.env(name, value),
            None => wrapper.env_remove(name),
        };
    }
    wrapper
}
