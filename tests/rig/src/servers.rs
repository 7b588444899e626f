//! Servers of other programs: the peers of benchmarks, and the engines that tests adopt.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use crate::ports::free_port;
use crate::process::{Process, READY_TIMEOUT};
use crate::python::python;

/// A server on a loopback port of its own. It ends with the value.
#[derive(Debug)]
pub struct Server {
    pub port: u16,
    pub process: Process,
}

impl Server {
    /// Starts a program that takes `--host` and `--port`, and waits until it answers at `ready_path`.
    ///
    /// # Errors
    /// It does not start, or does not become ready.
    pub fn start(command: &mut Command, log: &Path, ready_path: &str) -> anyhow::Result<Self> {
        Self::start_within(command, log, ready_path, READY_TIMEOUT)
    }

    /// As [`Server::start`], for a program that may take longer.
    ///
    /// # Errors
    /// It does not start, or does not become ready.
    pub fn start_within(
        command: &mut Command,
        log: &Path,
        ready_path: &str,
        timeout: Duration,
    ) -> anyhow::Result<Self> {
        let port = free_port();
        command.args(["--host", "127.0.0.1", "--port", &port.to_string()]);
        let mut process = Process::start(command, log)?;
        process.wait_for(&format!("http://127.0.0.1:{port}{ready_path}"), timeout)?;
        Ok(Self { port, process })
    }

    pub fn url(&self, path: &str) -> String {
        format!("http://127.0.0.1:{}{path}", self.port)
    }
}

/// The command of mlx_lm.server with its defaults, on a folder of weights and without the hub.
pub fn mlx_lm(packages: &Path, weights: &Path) -> Command {
    let mut command = python(packages);
    command.args(["-m", "mlx_lm", "server", "--model"]).arg(weights);
    command.env("HF_HUB_OFFLINE", "1");
    command
}

/// Ollama's server or client at this port, with its files in `home` and without its cloud.
pub fn ollama(program: &Path, home: &Path, port: u16) -> Command {
    let mut command = Command::new(program);
    command
        .env("HOME", home)
        .env("OLLAMA_MODELS", home.join("models"))
        .env("OLLAMA_HOST", format!("127.0.0.1:{port}"))
        .env("OLLAMA_NO_CLOUD", "1");
    command
}
