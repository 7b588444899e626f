//! The share of a core that one open page costs a coordinator with 200 nodes, each a process with the echo engine.

use std::io::{BufRead, BufReader};
use std::os::unix::fs::symlink;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use pomona_rig::resources::cpu_s;
use pomona_rig::{Ports, Process, http};
use serde_json::{Value, json};

use super::machines::pomona;
use super::work_folder;
use crate::commands::output;
use crate::model;

const NODES: usize = 200;
const SECONDS: usize = 30;

pub(super) fn viewer(programs: &Path) -> anyhow::Result<Value> {
    let work = work_folder("viewer")?;
    // Each node takes any port.
    let ports = Ports { node: 0, ..Ports::free() };
    let machine = |name: &str| pomona(programs, &work.join(name), "echo", ports);
    let coordinator = Process::serve(
        machine("coordinator").arg("coordinator"),
        &work.join("log"),
        &ports.coordinator_url("/healthz"),
    )?;
    model::ensure(&work, &programs.join("pomona"))?;
    let mut nodes = Vec::new();
    for name in (0..NODES).map(|nth| format!("mini-{nth}")) {
        let state = work.join(&name);
        std::fs::create_dir_all(state.join("node"))?;
        symlink(work.join("node/models"), state.join("node/models"))?;
        // A node with the cluster's authority needs no token, of which there are only 64 at a time.
        symlink(work.join("coordinator/cluster"), state.join("cluster"))?;
        nodes.push(Process::start(
            machine(&name).env("POMONA_NODE_NAME", &name).arg("node"),
            &state.join("log"),
        )?);
    }
    let rest = || std::thread::sleep(Duration::from_secs(SECONDS as u64));
    let used = || cpu_s(coordinator.id());
    rest();
    let before = used()?;
    rest();
    let alone = 100.0 * (used()? - before) / SECONDS as f64;

    let page: Value = output("page", machine("coordinator").args(["--json", "page"]))?.parse()?;
    let (before, began) = (used()?, Instant::now());
    watch(&ports.coordinator_url(""), page["link"].as_str().context("no link")?)?;
    let watched = 100.0 * (used()? - before) / began.elapsed().as_secs_f64();
    std::thread::scope(|scope| {
        for node in nodes {
            scope.spawn(|| drop(node));
        }
    });
    Ok(
        json!({ "nodes": NODES, "core_percent_without_viewer": alone, "core_percent_of_one_viewer": watched - alone }),
    )
}

/// Reads an operator's events, one a second.
fn watch(origin: &str, link: &str) -> anyhow::Result<()> {
    let sign_in = http::agent().post(format!("{origin}/page/session")).header("origin", origin);
    let session: Value = sign_in.send_json(link.rsplit('=').next())?.body_mut().read_json()?;
    let events = http::agent().get(format!("{origin}/page/events"));
    let events =
        events.header("x-pomona-session", session["token"].as_str().context("no session")?).call()?;
    for event in BufReader::new(events.into_body().into_reader()).lines().step_by(2).take(SECONDS) {
        let reports = event?.matches("\"chip\"").count();
        ensure!(reports == NODES, "only {reports} nodes report");
    }
    Ok(())
}
