//! Measures what an idle Pomona uses: coordinator and node in one process, and the agent alone, a node
//! that belongs to that cluster and reports once a second.

use std::path::Path;
use std::time::Duration;

use pomona_rig::resources::cpu_s;
use pomona_rig::{Ports, Process};
use serde_json::{Value, json};

use super::machines::{cluster, join_rack, pomona};
use super::{resident_mb, work_folder};

/// Duration of the measurement.
const SECONDS: u64 = 30;

pub(super) fn idle(programs: &Path) -> anyhow::Result<Value> {
    let work = work_folder("idle")?;
    let state = work.join("state");
    let ports = Ports::free();
    let running = Process::serve(
        &mut cluster(programs, &state, "none", ports),
        &work.join("pomona.log"),
        &ports.coordinator_url("/healthz"),
    )?;
    let agent_state = work.join("agent");
    let agent_ports = Ports::free();
    let at_agent = pomona(programs, &agent_state, "none", agent_ports);
    join_rack(at_agent, pomona(programs, &state, "none", ports), ports, &[])?;
    let mut agent = pomona(programs, &agent_state, "none", agent_ports);
    let node = Process::start(agent.arg("node"), &work.join("agent.log"))?;
    std::thread::sleep(Duration::from_secs(5));
    let processes = [running.id(), node.id()];
    let mut before = [0.0; 2];
    for (before, pid) in before.iter_mut().zip(processes) {
        *before = cpu_s(pid)?;
    }
    std::thread::sleep(Duration::from_secs(SECONDS));
    let mut percent = [0.0; 2];
    for i in 0..2 {
        percent[i] = (cpu_s(processes[i])? - before[i]) * 100.0 / SECONDS as f64;
    }
    Ok(json!({
        "rss_mb": resident_mb(processes[0])?, "core_percent": percent[0],
        "agent_rss_mb": resident_mb(processes[1])?, "agent_core_percent": percent[1], "seconds": SECONDS,
    }))
}
