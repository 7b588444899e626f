//! `pomona up` and mlx_lm.server on scale models.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use pomona_rig::servers::{Server, mlx_lm};
use pomona_rig::{Ports, Process, http};

use super::client::Endpoint;
use super::scale::ScaleModels;
use crate::bench::machines::cluster;
use crate::bench::results::{Bound, Group};
use crate::model;

/// The two servers run at the same time, on a core each.
const BLAS_THREADS: (&str, &str) = ("OPENBLAS_NUM_THREADS", "1");
const GAUGE_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Gauges are refreshed once a second, from a report that is as frequent.
const GAUGE_AGE: Duration = Duration::from_millis(2500);

/// An engine's memory in bytes, by its own metrics.
#[derive(Debug, Clone, Copy)]
pub(super) struct Memory {
    pub(super) weights: u64,
    pub(super) budget: u64,
    pub(super) scratch: u64,
    pub(super) peak: u64,
}

impl Memory {
    pub(super) fn report(self, group: &mut Group<'_>) {
        let mib = |bytes: u64| bytes as f64 / f64::from(1 << 20);
        group.set("weights, MiB", mib(self.weights));
        group.set("KV budget, MiB", mib(self.budget));
        group.set("stated scratch, MiB", mib(self.scratch));
        group.set("MLX's peak, MiB", mib(self.peak));
        let share = self.peak as f64 / (self.weights + self.budget + self.scratch) as f64;
        group.require("peak over weights, budget and scratch", share, Bound::AtMost(1.0));
    }
}

pub(super) struct Pomona {
    port: u16,
    names: Vec<&'static str>,
    _process: Process,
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
        let state = models.work.join(&label);
        for name in names {
            model::import(&programs.join("pomona"), &state, name, &models.folder(name))?;
        }
        let ports = Ports::free();
        let mut command = cluster(programs, &state, "mlx", ports);
        command
            .env("POMONA_KV_BUDGET_MIB", budget_mib.to_string())
            .env("POMONA_FIRST_MODEL", "none")
            .env("POMONA_ENGINE_DEVICE", device)
            .envs([BLAS_THREADS]);
        let log = models.work.join(format!("{label}.log"));
        let pomona = Self {
            port: ports.coordinator,
            names: names.to_vec(),
            _process: Process::serve(&mut command, &log, &ports.coordinator_url("/v1/ready"))?,
        };
        let see_log = || format!("see {}", log.display());
        for name in names {
            pomona.usable_context(name).with_context(see_log)?;
        }
        Ok(pomona)
    }

    pub(super) fn endpoint(&self, name: &str) -> Endpoint {
        Endpoint {
            port: self.port,
            model: name.to_owned(),
        }
    }

    pub(super) fn usable_context(&self, name: &str) -> anyhow::Result<u64> {
        self.gauge("pomona_model_usable_context_tokens", Some(name))
    }

    /// Waits until the gauges cover all requests so far.
    pub(super) fn memory(&self) -> anyhow::Result<Memory> {
        std::thread::sleep(GAUGE_AGE);
        let weights = |name: &&str| self.gauge("pomona_model_weight_bytes", Some(name));
        Ok(Memory {
            weights: self.names.iter().map(weights).sum::<anyhow::Result<u64>>()?,
            budget: self.gauge("pomona_engine_kv_budget_bytes", None)?,
            scratch: self.gauge("pomona_engine_scratch_bytes", None)?,
            peak: self.gauge("pomona_engine_peak_memory_bytes", None)?,
        })
    }

    /// Waits for a gauge to be above zero.
    fn gauge(&self, name: &str, model: Option<&str>) -> anyhow::Result<u64> {
        let url = format!("http://127.0.0.1:{}/metrics", self.port);
        let deadline = Instant::now() + GAUGE_TIMEOUT;
        while Instant::now() < deadline {
            let metrics = http::agent().get(&url).call()?.body_mut().read_to_string()?;
            if let Some(value) = gauge(&metrics, name, model).filter(|value| *value > 0) {
                return Ok(value);
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        bail!("{url} has no {name} above zero")
    }
}

/// Starts mlx_lm.server with its defaults, which put no limit on the bytes of its cache.
pub(super) fn peer(packages: &Path, models: &ScaleModels, name: &str) -> anyhow::Result<(Server, Endpoint)> {
    let mut command = mlx_lm(packages, &models.folder(name));
    let log = models.work.join(format!("{name}-mlx_lm.log"));
    let server = Server::start(command.envs([BLAS_THREADS]), &log, "/health")?;
    let endpoint = Endpoint {
        port: server.port,
        model: "default_model".to_owned(),
    };
    Ok((server, endpoint))
}

/// Finds a sample in Prometheus's text format.
fn gauge(metrics: &str, name: &str, model: Option<&str>) -> Option<u64> {
    let label = model.map_or_else(String::new, |model| format!("model=\"{model}\""));
    metrics.lines().find_map(|line| {
        let (labels, value) = line.strip_prefix(name)?.rsplit_once(' ')?;
        let value: f64 = value.parse().ok()?;
        (labels.starts_with('{') && labels.contains(&label)).then_some(value as u64)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gauge_is_matched_by_full_name_and_model() {
        let metrics = "# TYPE bytes gauge\nbytes_total{node=\"n\"} 1\n\
                       bytes{name=\"a b\",model=\"x\"} 2\nbytes{name=\"a b\",model=\"y\"} 3e3\n";
        let found = [None, Some("y"), Some("z")].map(|model| gauge(metrics, "bytes", model));
        assert_eq!(found, [Some(2), Some(3000), None]);
    }
}
