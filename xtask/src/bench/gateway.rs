//! Measures the overhead of a coordinator: HTTP, QUIC, node, echo engine and back, one token an answer.
//! The coordinator is pinned to one core. For single requests the system places node, engine and client;
//! under a flood these stay off the coordinator's core, if there are more.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::bail;
use pomona_rig::resources::{cpu_s, pin, pinned};
use pomona_rig::servers::Server;
use pomona_rig::{Ports, Process};
use serde_json::{Value, json};

use super::machines::{join_rack, plain_pomona};
use super::{quantile, resident_mb, work_folder};
use crate::commands::output;
use crate::{model, python};

/// Requests on each side, one after the other.
const PAIRS: usize = 4000;
/// Connections that send as fast as answers come.
const CONNECTIONS: usize = 32;
const SECONDS: u64 = 10;
const WARM_UP_SECONDS: u64 = 1;
/// The time over which CPU time is counted: a whole flood, with its warm-up.
const FLOOD_SECONDS: f64 = (WARM_UP_SECONDS + SECONDS) as f64;
/// LiteLLM does not start without a key. A cluster without keys ignores it.
const KEY: &str = "sk-litellm-bench";

pub(super) fn gateway(programs: &Path) -> anyhow::Result<(Value, Value)> {
    measure(programs, None)
}

/// The same, and the same for LiteLLM's proxy in the coordinator's place.
pub(super) fn beside_litellm(programs: &Path) -> anyhow::Result<(Value, Value)> {
    measure(programs, Some(&python::install("litellm")?))
}

fn measure(programs: &Path, litellm: Option<&Path>) -> anyhow::Result<(Value, Value)> {
    let work = work_folder("gateway")?;
    let name = model::ensure(&work.join("node"), &programs.join("pomona"))?;
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let (all, others) = match cores {
        1 => ("0".to_owned(), "0".to_owned()),
        _ => (format!("0-{}", cores - 1), format!("1-{}", cores - 1)),
    };

    let (ports, coordinator, serving) = start(programs, &work, &all)?;
    let proxy = litellm.map(|packages| start_litellm(packages, &work, ports.node, name)).transpose()?;
    let proxy_pairs = proxy.as_ref().map(|proxy| pairs(ports.node, proxy.port, name)).transpose()?;
    let pairs = pairs(ports.node, ports.coordinator, name)?;
    let added = added_ms(&pairs);
    let direct: Vec<f64> = pairs.iter().map(|pair| pair.0).collect();
    for pid in children(serving.id())?.into_iter().chain([serving.id(), std::process::id()]) {
        pin(pid, &others)?;
    }
    let straight = flood(ports.node, name)?;
    let before = cpu_s(coordinator.id())?;
    let through = flood(ports.coordinator, name)?;
    let used = cpu_s(coordinator.id())? - before;
    let of_proxy =
        proxy.zip(proxy_pairs).map(|(proxy, pairs)| litellm_figures(&proxy, &pairs, name)).transpose()?;
    pin(std::process::id(), &all)?;

    let requests = through * FLOOD_SECONDS;
    let mut figures = json!({
        "cores": cores,
        "pairs": PAIRS,
        "direct_p50_ms": quantile(&direct, 0.5),
        "added_p50_ms": quantile(&added, 0.5),
        "added_p95_ms": quantile(&added, 0.95),
        "straight_to_node_req_s": straight,
        "through_coordinator_req_s": through,
        "coordinator_core_share": used / FLOOD_SECONDS,
        "coordinator_us_per_request": used * 1e6 / requests,
        "coordinator_alone_would_do_req_s": requests / used,
        "coordinator_rss_mb": resident_mb(coordinator.id())?,
    });
    if let Some(of_proxy) = of_proxy {
        figures["litellm"] = of_proxy;
    }
    Ok((figures, Value::Null))
}

fn added_ms(pairs: &[(f64, f64)]) -> Vec<f64> {
    pairs.iter().map(|(direct, through)| through - direct).collect()
}

/// Starts the proxy on the coordinator's core, in front of a node.
fn start_litellm(packages: &Path, work: &Path, node_port: u16, model: &str) -> anyhow::Result<Server> {
    let api_base = format!("http://127.0.0.1:{node_port}/v1");
    let parameters = json!({ "model": format!("text-completion-openai/{model}"), "api_base": api_base, "api_key": "none" });
    let configuration = work.join("litellm.yaml");
    // JSON is YAML.
    let models = json!({ "model_list": [{ "model_name": model, "litellm_params": parameters }] });
    std::fs::write(&configuration, models.to_string())?;

    let mut command = python::python(packages);
    command
        .arg(packages.join("bin/litellm"))
        .arg("--config")
        .arg(configuration)
        .args(["--telemetry", "False"]);
    command.env("LITELLM_LOCAL_MODEL_COST_MAP", "True").env("NO_PROXY", "*").env("LITELLM_MASTER_KEY", KEY);
    let proxy = Server::start(&mut command, &work.join("litellm.log"), "/health/liveliness")?;
    pin(proxy.process.id(), "0")?;
    Ok(proxy)
}

fn litellm_figures(proxy: &Server, pairs: &[(f64, f64)], model: &str) -> anyhow::Result<Value> {
    let before = cpu_s(proxy.process.id())?;
    let rate = flood(proxy.port, model)?;
    let used = cpu_s(proxy.process.id())? - before;

    let added = added_ms(pairs);
    Ok(json!({
        "added_p50_ms": quantile(&added, 0.5),
        "added_p95_ms": quantile(&added, 0.95),
        "req_s": rate,
        "us_per_request": used * 1e6 / (rate * FLOOD_SECONDS),
        "rss_mb": resident_mb(proxy.process.id())?,
    }))
}

/// Starts a coordinator, and on `node_cores` a node with the echo engine whose store is in `work/node`.
pub(super) fn start(
    programs: &Path,
    work: &Path,
    node_cores: &str,
) -> anyhow::Result<(Ports, Process, Process)> {
    let coordinator_state = work.join("coordinator");
    let node_state = work.join("node");
    let ports = Ports::free();
    let coordinator = Process::serve(
        pinned(&plain_pomona(programs, &coordinator_state, ports), "0").arg("coordinator"),
        &work.join("coordinator.log"),
        &ports.coordinator_url("/healthz"),
    )?;
    let at_coordinator = plain_pomona(programs, &coordinator_state, ports);
    join_rack(plain_pomona(programs, &node_state, ports), at_coordinator, ports, &[])?;
    let mut node = pinned(&plain_pomona(programs, &node_state, ports), node_cores);
    let serving = Process::serve(
        node.arg("node").env("POMONA_ENGINE", "echo"),
        &work.join("node.log"),
        &ports.coordinator_url("/v1/ready"),
    )?;
    Ok((ports, coordinator, serving))
}

/// Processes that a process started: the engine of a node.
fn children(pid: u32) -> anyhow::Result<Vec<u32>> {
    let text = output("ps", Command::new("ps").args(["-o", "pid=", "--ppid", &pid.to_string()]))?;
    Ok(text.split_whitespace().filter_map(|pid| pid.parse().ok()).collect())
}

/// Milliseconds of requests straight to the node and through a gateway. The order alternates,
/// so that neither side always follows the other.
fn pairs(node_port: u16, gateway_port: u16, model: &str) -> anyhow::Result<Vec<(f64, f64)>> {
    let mut node = Client::connect(node_port, model)?;
    let mut gateway = Client::connect(gateway_port, model)?;
    for _ in 0..200 {
        node.ask()?;
        gateway.ask()?;
    }
    let mut pairs = Vec::with_capacity(PAIRS);
    for i in 0..PAIRS {
        pairs.push(if i % 2 == 0 {
            let direct = node.ask()?;
            (direct, gateway.ask()?)
        } else {
            let through = gateway.ask()?;
            (node.ask()?, through)
        });
    }
    Ok(pairs)
}

/// Requests a second over all connections.
fn flood(port: u16, model: &str) -> anyhow::Result<f64> {
    let (stop, answers) = (AtomicBool::new(false), AtomicU64::new(0));
    std::thread::scope(|scope| -> anyhow::Result<f64> {
        let clients: Vec<_> = (0..CONNECTIONS)
            .map(|_| {
                scope.spawn(|| -> anyhow::Result<()> {
                    let mut client = Client::connect(port, model)?;
                    while !stop.load(Ordering::Relaxed) {
                        client.ask()?;
                        answers.fetch_add(1, Ordering::Relaxed);
                    }
                    Ok(())
                })
            })
            .collect();
        std::thread::sleep(Duration::from_secs(WARM_UP_SECONDS));
        let (before, began) = (answers.load(Ordering::Relaxed), Instant::now());
        std::thread::sleep(Duration::from_secs(SECONDS));
        let done = answers.load(Ordering::Relaxed) - before;
        let rate = done as f64 / began.elapsed().as_secs_f64();
        stop.store(true, Ordering::Relaxed);
        for client in clients {
            client.join().map_err(|_| anyhow::anyhow!("a client panicked"))??;
        }
        Ok(rate)
    })
}

/// A connection that stays open. Less than an HTTP library does, because it shares its cores with
/// what is measured.
pub(super) struct Client {
    reader: BufReader<TcpStream>,
    request: Vec<u8>,
    answer: Vec<u8>,
}

impl Client {
    fn connect(port: u16, model: &str) -> anyhow::Result<Self> {
        Self::with_prompt(port, model, &json!("a"))
    }

    pub(super) fn with_prompt(port: u16, model: &str, prompt: &Value) -> anyhow::Result<Self> {
        let stream = TcpStream::connect(("127.0.0.1", port))?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(Duration::from_secs(30)))?;
        let body = json!({ "model": model, "prompt": prompt, "max_tokens": 1, "temperature": 0 }).to_string();
        let request = format!(
            "POST /v1/completions HTTP/1.1\r\nhost: 127.0.0.1:{port}\r\ncontent-type: application/json\r\n\
             authorization: Bearer {KEY}\r\ncontent-length: {}\r\n\r\n{body}",
            body.len()
        );
        Ok(Self { reader: BufReader::new(stream), request: request.into_bytes(), answer: Vec::new() })
    }

    /// Milliseconds of one request.
    pub(super) fn ask(&mut self) -> anyhow::Result<f64> {
        let began = Instant::now();
        self.reader.get_mut().write_all(&self.request)?;
        let (mut line, mut length, mut status) = (String::new(), 0, String::new());
        loop {
            line.clear();
            if self.reader.read_line(&mut line)? == 0 {
                bail!("the server closed the connection");
            }
            if status.is_empty() {
                status.clone_from(&line);
            }
            if let Some(value) = line.strip_prefix("content-length: ") {
                length = value.trim().parse()?;
            }
            if line == "\r\n" {
                break;
            }
        }
        self.answer.resize(length, 0);
        self.reader.read_exact(&mut self.answer)?;
        if !status.contains(" 200 ") {
            bail!("{status}: {}", String::from_utf8_lossy(&self.answer));
        }
        Ok(began.elapsed().as_secs_f64() * 1e3)
    }
}
