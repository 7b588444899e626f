//! `pomona up` and mlx_lm.server on scale models.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::Context;
use pomona_rig::servers::{Server, mlx_lm};
use pomona_rig::{Ports, Process, cheap_engine, sensors};
use tempfile::TempDir;

use super::client::Endpoint;
use super::scale::ScaleModels;
use crate::bench::gauges::{Memory, read_gauge};
use crate::bench::machines::cluster;
use crate::model;

/// The two servers run at the same time, on a core each.
const BLAS_THREADS: (&str, &str) = ("OPENBLAS_NUM_THREADS", "1");

/// Only a prewarming that never comes reaches this.
const PREWARMING_TIMEOUT: Duration = Duration::from_mins(10);

pub(super) struct Pomona {
    port: u16,
    log: PathBuf,
    names: Vec<&'static str>,
    _process: Process,
    /// Outside the clone, whose path may be too long for a socket. Dropped after the process.
    _state: TempDir,
}

impl Pomona {
    /// Starts with these models and this KV budget, without speculation and disk cache.
    pub(super) fn start(
        programs: &Path,
        models: &ScaleModels,
        names: &[&'static str],
        budget_mib: u64,
        device: &str,
    ) -> anyhow::Result<Self> {
        let label = names.join("-");
        let state = tempfile::tempdir()?;
        for name in names {
            model::import(&programs.join("pomona"), state.path(), name, &models.folder(name))?;
        }
        let ports = Ports::free();
        let mut command = cluster(programs, state.path(), "mlx", ports);
        sensors::configure(&mut command, &sensors::calm_file());
        cheap_engine::configure(&mut command);
        command
            .env("POMONA_KV_BUDGET_MIB", budget_mib.to_string())
            .env("POMONA_FIRST_MODEL", "none")
            .env("POMONA_LOG", "warn,pomona_node::supervisor::prewarms=info")
            .env("POMONA_ENGINE_DEVICE", device)
            .envs([BLAS_THREADS]);
        let log = models.work.join(format!("{label}.log"));
        let pomona = Self {
            port: ports.coordinator,
            log: log.clone(),
            names: names.to_vec(),
            _process: Process::serve(&mut command, &log, &ports.coordinator_url("/v1/ready"))?,
            _state: state,
        };
        let see_log = || format!("see {}", log.display());
        for name in names {
            pomona.usable_context(name).with_context(see_log)?;
        }
        Ok(pomona)
    }

    pub(super) fn endpoint(&self, name: &str) -> Endpoint {
        Endpoint { port: self.port, model: name.to_owned() }
    }

    pub(super) fn usable_context(&self, name: &str) -> anyhow::Result<u64> {
        read_gauge(self.port, "pomona_model_usable_context_tokens", Some(name))
    }

    /// The tokens of each prewarming that has ended.
    pub(super) fn prewarmings(&self) -> anyhow::Result<Vec<u64>> {
        let log = std::fs::read_to_string(&self.log)?;
        let lines = log.lines().filter(|line| line.contains("prewarmed the next prompt"));
        let tokens = |line: &str| line.split_once("tokens=")?.1.split(' ').next()?.parse().ok();
        lines.map(|line| tokens(line).with_context(|| format!("no tokens in `{line}`"))).collect()
    }

    pub(super) fn await_prewarmings(&self, count: usize) -> anyhow::Result<()> {
        let deadline = Instant::now() + PREWARMING_TIMEOUT;
        while self.prewarmings()?.len() < count {
            anyhow::ensure!(Instant::now() < deadline, "nothing was prewarmed, see {}", self.log.display());
            std::thread::sleep(Duration::from_millis(50));
        }
        Ok(())
    }

    pub(super) fn memory(&self) -> anyhow::Result<Memory> {
        Memory::read(self.port, &self.names)
    }
}

/// Starts mlx_lm.server with its defaults, which put no limit on the bytes of its cache.
pub(super) fn peer(packages: &Path, models: &ScaleModels, name: &str) -> anyhow::Result<(Server, Endpoint)> {
    let mut command = mlx_lm(packages, &models.folder(name));
    let log = models.work.join(format!("{name}-mlx_lm.log"));
    let server = Server::start(command.envs([BLAS_THREADS]), &log, "/health")?;
    let endpoint = Endpoint { port: server.port, model: "default_model".to_owned() };
    Ok((server, endpoint))
}
