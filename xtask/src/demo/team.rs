//! The demo's four machines as a cluster, and waiting for what they do.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use pomona_rig::stores::copy_model;
use serde_json::Value;

use super::machine::{DemoMachine, LAPTOP};
use super::{Interrupt, POLL_INTERVAL, Workload};

/// Bound of a step that takes seconds.
const STEP_TIMEOUT: Duration = Duration::from_mins(2);
/// As long as a request may wait. A laptop whose first tokens miss their budget sheds work, however cool it is.
const FIRST_TOKEN_BUDGET: &str = "interactive.ttft_ms=30000";
const MINI_WATTS: u32 = 38;

/// Fields are dropped in their order, so the nodes end before their coordinator.
pub(super) struct Team {
    pub(super) laptop: DemoMachine,
    pub(super) minis: [DemoMachine; 2],
    pub(super) coordinator: DemoMachine,
}

/// A connected node that has the model loaded, as the coordinator sees it.
pub(super) struct ServingNode {
    pub(super) id: String,
    pub(super) name: String,
    /// Running answers to agents and editors.
    pub(super) interactive: u64,
}

impl Team {
    /// Returns when all three nodes serve the model.
    pub(super) fn start(
        programs: &Path,
        workload: &Workload,
        model: &Path,
        home: &Path,
        interrupt: &Interrupt,
    ) -> anyhow::Result<Self> {
        let create = |name| DemoMachine::create(name, home, programs, workload.engine);
        let mut team = Self {
            laptop: create(LAPTOP)?,
            minis: [create("mini-1")?, create("mini-2")?],
            coordinator: create("coordinator")?,
        };
        team.coordinator.start("coordinator")?;
        team.observe("the coordinator starts", interrupt, |team| {
            Ok(team.coordinator.json(&["status"]).ok())
        })?;

        team.coordinator.output(&["slo", "set", FIRST_TOKEN_BUDGET])?;

        join(&mut team.laptop, &["--role", "laptop", "--operator", "demo"], &team.coordinator, model)?;
        for mini in &mut team.minis {
            mini.set_watts(MINI_WATTS)?;
            join(mini, &["--role", "rack"], &team.coordinator, model)?;
        }
        team.observe_all_serving(interrupt)?;
        Ok(team)
    }

    /// Polls until `check` has a result. Fails, naming `what`, if it has none in time or a machine ends.
    pub(super) fn observe<T>(
        &mut self,
        what: &str,
        interrupt: &Interrupt,
        mut check: impl FnMut(&Self) -> anyhow::Result<Option<T>>,
    ) -> anyhow::Result<T> {
        let deadline = Instant::now() + STEP_TIMEOUT;
        while Instant::now() < deadline {
            ensure!(!interrupt.is_set(), "interrupted");
            let checked = self.check_running().and_then(|()| check(self));
            if let Some(result) = checked.with_context(|| format!("this step failed: {what}"))? {
                return Ok(result);
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        bail!("this step did not happen within {} s: {what}", STEP_TIMEOUT.as_secs())
    }

    pub(super) fn observe_all_serving(&mut self, interrupt: &Interrupt) -> anyhow::Result<Vec<ServingNode>> {
        self.observe("the laptop and both minis load the model", interrupt, |team| {
            Ok(Some(team.serving()?).filter(|nodes| nodes.len() == 1 + team.minis.len()))
        })
    }

    pub(super) fn serving(&self) -> anyhow::Result<Vec<ServingNode>> {
        let status = self.coordinator.json(&["status"])?;
        Ok(status["nodes"].as_array().into_iter().flatten().filter_map(serving_node).collect())
    }

    pub(super) fn mini(&mut self, name: &str) -> anyhow::Result<&mut DemoMachine> {
        self.minis.iter_mut().find(|mini| mini.name == name).with_context(|| format!("{name} is no mini"))
    }

    fn check_running(&mut self) -> anyhow::Result<()> {
        let mut machines = [&mut self.coordinator, &mut self.laptop].into_iter().chain(&mut self.minis);
        machines.try_for_each(DemoMachine::check_running)
    }
}

fn join(
    machine: &mut DemoMachine,
    token_options: &[&str],
    coordinator: &DemoMachine,
    model: &Path,
) -> anyhow::Result<()> {
    let made = coordinator.json(&[&["token", "create", "--name", machine.name], token_options].concat())?;
    let token = made["token"].as_str().context("no token")?;
    machine.output(&["join", token, "--coordinator", &coordinator.ports.quic_address()])?;

    copy_model(model, &machine.state())?;
    machine.start("node")
}

fn serving_node(node: &Value) -> Option<ServingNode> {
    let engine = &node["report"]["engine"];
    let is_serving = node["connected"] == true && !engine["models"].as_object()?.is_empty();
    is_serving.then_some(ServingNode {
        id: node["id"].as_str()?.to_owned(),
        name: node["name"].as_str()?.to_owned(),
        interactive: engine["classes"]["interactive"]["running"].as_u64().unwrap_or(0),
    })
}
