//! A coordinator with rack nodes, each pinned to a core of its own, with default settings.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use pomona_rig::resources::pinned;
use pomona_rig::{Ports, Process, READY_TIMEOUT, http};

use super::machines::{default_pomona, join_rack};
use crate::model;

const LOAD_TIMEOUT: Duration = Duration::from_mins(2);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

pub(super) struct Rack {
    /// URL of the coordinator.
    pub(super) base: String,
    /// URLs of the nodes' own endpoints.
    pub(super) nodes: Vec<String>,
    pub(super) processes: Vec<Process>,
}

impl Rack {
    /// Returns once every node has loaded `weights` as `model_name`.
    pub(super) fn start(
        programs: &Path,
        work: &Path,
        model_name: &str,
        weights: &Path,
        nodes: usize,
    ) -> anyhow::Result<Self> {
        let cores = std::thread::available_parallelism()?.get();
        ensure!(cores >= nodes, "{nodes} nodes need a core each, and this machine has {cores}");
        let work = work.join(format!("rack-of-{nodes}"));
        fs::create_dir_all(&work)?;
        let ports = Ports::free();
        let coordinator_state = work.join("coordinator");
        let coordinator = Process::serve(
            default_pomona(programs, &coordinator_state, ports).arg("coordinator"),
            &work.join("coordinator.log"),
            &ports.coordinator_url("/healthz"),
        )?;
        let mut rack =
            Self { base: ports.coordinator_url(""), nodes: Vec::new(), processes: vec![coordinator] };
        for core in 0..nodes {
            let name = format!("node-{core}");
            let state = work.join(&name);
            model::import(&programs.join("pomona"), &state, model_name, weights)?;
            let node_ports = Ports::free();
            let at_node = default_pomona(programs, &state, node_ports);
            let at_coordinator = default_pomona(programs, &coordinator_state, ports);
            join_rack(at_node, at_coordinator, ports, &["--name", &name])?;
            let mut command = pinned(&default_pomona(programs, &state, node_ports), &core.to_string());
            let mut node = Process::start(command.arg("node"), &work.join(format!("{name}.log")))?;
            rack.wait_for_replicas(core + 1)
                .with_context(|| format!("see the logs in {}", work.display()))?;
            node.wait_for(&ports.coordinator_url("/v1/ready"), READY_TIMEOUT)?;
            rack.nodes.push(node_ports.node_url(""));
            rack.processes.push(node);
        }
        Ok(rack)
    }

    pub(super) fn metrics(&self) -> anyhow::Result<String> {
        let mut response = http::agent().get(format!("{}/metrics", self.base)).call()?;
        Ok(response.body_mut().read_to_string()?)
    }

    /// An endpoint is ready with the first replica, so only the metrics tell of the others.
    fn wait_for_replicas(&self, replicas: usize) -> anyhow::Result<()> {
        let deadline = Instant::now() + LOAD_TIMEOUT;
        loop {
            let is_replica = |line: &&str| line.starts_with("pomona_model_weight_bytes{");
            let loaded = self.metrics()?.lines().filter(is_replica).count();
            if loaded >= replicas {
                return Ok(());
            }
            ensure!(Instant::now() < deadline, "{loaded} of {replicas} nodes loaded the model");
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}
