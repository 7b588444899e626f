//! An engine's gauges, from its coordinator's metrics.

use std::time::{Duration, Instant};

use anyhow::bail;
use pomona_rig::http;

use super::results::{Bound, Group};

const GAUGE_TIMEOUT: Duration = Duration::from_mins(2);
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
    /// Asks the coordinator at this port, once its gauges cover all requests so far.
    pub(super) fn read(port: u16, models: &[&str]) -> anyhow::Result<Self> {
        std::thread::sleep(GAUGE_AGE);
        let weights = |name: &&str| read_gauge(port, "pomona_model_weight_bytes", Some(name));
        Ok(Self {
            weights: models.iter().map(weights).sum::<anyhow::Result<u64>>()?,
            budget: read_gauge(port, "pomona_engine_kv_budget_bytes", None)?,
            scratch: read_gauge(port, "pomona_engine_scratch_bytes", None)?,
            peak: read_gauge(port, "pomona_engine_peak_memory_bytes", None)?,
        })
    }

    /// The bytes that the engine may take.
    pub(super) fn limit(self) -> u64 {
        self.weights + self.budget + self.scratch
    }

    pub(super) fn report(self, group: &mut Group<'_>) {
        let mib = |bytes: u64| bytes as f64 / f64::from(1 << 20);
        group.set("weights, MiB", mib(self.weights));
        group.set("KV budget, MiB", mib(self.budget));
        group.set("stated scratch, MiB", mib(self.scratch));
        group.set("MLX's peak, MiB", mib(self.peak));
        let share = self.peak as f64 / self.limit() as f64;
        group.require("peak over weights, budget and scratch", share, Bound::AtMost(1.0));
    }
}

/// Waits for a gauge to be above zero.
pub(super) fn read_gauge(port: u16, name: &str, model: Option<&str>) -> anyhow::Result<u64> {
    let url = format!("http://127.0.0.1:{port}/metrics");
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
