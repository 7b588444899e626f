//! The servers that embed.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use pomona_rig::resources::pinned;
use pomona_rig::{Ports, Process, READY_TIMEOUT, free_port, http, servers};
use serde_json::{Map, Value};

use crate::bench::machines::{default_cluster, default_pomona, join_rack};
use crate::commands::output;
use crate::{hub, model};

pub(super) const MODEL: &str = "all-minilm-l6-v2";
const POOLING: &str = "1_Pooling/config.json";
const LOAD_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

pub(super) struct Server {
    pub(super) base: String,
    _processes: Vec<Process>,
}

/// `pomona up` on all cores.
pub(super) fn alone(programs: &Path, work: &Path, weights: &Path) -> anyhow::Result<Server> {
    let state = work.join("alone");
    model::import(&programs.join("pomona"), &state, MODEL, weights)?;
    let (process, base) = default_cluster(programs, &state, &work.join("alone.log"))?;
    Ok(Server {
        base,
        _processes: vec![process],
    })
}

/// A coordinator with so many rack nodes, each pinned to a core of its own.
pub(super) fn rack(programs: &Path, work: &Path, weights: &Path, nodes: usize) -> anyhow::Result<Server> {
    let cores = std::thread::available_parallelism()?.get();
    ensure!(
        cores >= nodes,
        "{nodes} nodes need a core each, and this machine has {cores}"
    );
    let work = work.join(format!("rack-of-{nodes}"));
    fs::create_dir_all(&work)?;
    let ports = Ports::free();
    let coordinator_state = work.join("coordinator");
    let mut processes = vec![Process::serve(
        default_pomona(programs, &coordinator_state, ports).arg("coordinator"),
        &work.join("coordinator.log"),
        &ports.coordinator_url("/healthz"),
    )?];
    let base = ports.coordinator_url("");
    for core in 0..nodes {
        let name = format!("node-{core}");
        let state = work.join(&name);
        model::import(&programs.join("pomona"), &state, MODEL, weights)?;
        let node_ports = Ports::free();
        let at_node = default_pomona(programs, &state, node_ports);
        let at_coordinator = default_pomona(programs, &coordinator_state, ports);
        join_rack(at_node, at_coordinator, ports, &["--name", &name])?;
        let mut command = pinned(&default_pomona(programs, &state, node_ports), &core.to_string());
        let mut node = Process::start(command.arg("node"), &work.join(format!("{name}.log")))?;
        wait_for_replicas(&base, core + 1).with_context(|| format!("see the logs in {}", work.display()))?;
        node.wait_for(&ports.coordinator_url("/v1/ready"), READY_TIMEOUT)?;
        processes.push(node);
    }
    Ok(Server {
        base,
        _processes: processes,
    })
}

/// An endpoint is ready with the first replica, so only the metrics tell of the others.
fn wait_for_replicas(base: &str, replicas: usize) -> anyhow::Result<()> {
    let deadline = Instant::now() + LOAD_TIMEOUT;
    loop {
        let mut response = http::agent().get(format!("{base}/metrics")).call()?;
        let metrics = response.body_mut().read_to_string()?;
        let is_replica = |line: &&str| line.starts_with("pomona_model_weight_bytes{");
        let loaded = metrics.lines().filter(is_replica).count();
        if loaded >= replicas {
            return Ok(());
        }
        ensure!(
            Instant::now() < deadline,
            "{loaded} of {replicas} nodes loaded {MODEL}"
        );
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Ollama with its default settings, after its own import of the weights.
pub(super) fn ollama(work: &Path, weights: &Path) -> anyhow::Result<Server> {
    let program = crate::servers::ollama()?;
    let home = work.join("ollama");
    let folder = home.join("import");
    write_for_ollama(weights, &folder)?;
    let port = free_port();
    let ollama = || {
        let mut command = servers::ollama(&program, &home, port);
        command.current_dir(&folder);
        command
    };
    let base = format!("http://127.0.0.1:{port}");
    let ready = format!("{base}/api/version");
    let process = Process::serve(ollama().arg("serve"), &work.join("ollama.log"), &ready)?;
    output("ollama create", ollama().args(["create", MODEL]))?;
    Ok(Server {
        base,
        _processes: vec![process],
    })
}

/// Ollama's import reads no subfolders, so the pooling settings move into `config.json`.
fn write_for_ollama(weights: &Path, folder: &Path) -> anyhow::Result<()> {
    fs::create_dir_all(folder)?;
    for file in hub::EMBEDDER.files.iter().filter(|file| **file != POOLING) {
        fs::copy(weights.join(file), folder.join(file))?;
    }
    let read = |file: &str| -> anyhow::Result<Map<String, Value>> {
        Ok(serde_json::from_slice(&fs::read(weights.join(file))?)?)
    };
    let mut config = read("config.json")?;
    config.extend(read(POOLING)?);
    fs::write(folder.join("config.json"), Value::Object(config).to_string())?;
    let modules = fs::read_to_string(weights.join("modules.json"))?;
    fs::write(
        folder.join("modules.json"),
        modules.replace("\"1_Pooling\"", "\".\""),
    )?;
    Ok(fs::write(folder.join("Modelfile"), "FROM .\n")?)
}
