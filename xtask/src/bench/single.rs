//! A cluster of one with default settings, apart from those that a benchmark compares.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use pomona_rig::{Ports, Process, resources};
use serde_json::Value;

use super::gauges::Memory;
use super::machines::default_pomona;
use crate::commands::output;
use crate::model;

/// The name of the model that is measured.
pub(super) const MODEL: &str = "model";
const LOAD_TIMEOUT: Duration = Duration::from_mins(2);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(super) struct Single {
    programs: PathBuf,
    state: PathBuf,
    ports: Ports,
    variables: Vec<(&'static str, OsString)>,
    process: Option<Process>,
}

impl Single {
    /// Imports `weights`, and starts on the CPU, where the engine computes in f32.
    pub(super) fn start(
        programs: &Path,
        state: PathBuf,
        weights: &Path,
        variables: &[(&'static str, &'static str)],
    ) -> anyhow::Result<Self> {
        let mut single = Self::stopped(programs, state, weights, variables)?;
        single.restart()?;
        Ok(single)
    }

    /// Imports `weights`.
    pub(super) fn stopped(
        programs: &Path,
        state: PathBuf,
        weights: &Path,
        variables: &[(&'static str, &'static str)],
    ) -> anyhow::Result<Self> {
        let variables = variables.iter().map(|(name, value)| (*name, value.into()));
        let single = Self {
            programs: programs.to_owned(),
            state,
            ports: Ports::free(),
            variables: variables.collect(),
            process: None,
        };
        single.import(MODEL, weights)?;
        Ok(single)
    }

    pub(super) fn import(&self, name: &str, weights: &Path) -> anyhow::Result<()> {
        model::import(&self.programs.join("pomona"), &self.state, name, weights).map(drop)
    }

    /// Sets an environment variable for the next start.
    pub(super) fn set(&mut self, name: &'static str, value: impl Into<OsString>) {
        self.variables.push((name, value.into()));
    }

    /// Sets an option of [`MODEL`], a line of TOML, for the next start.
    pub(super) fn set_model_option(&mut self, line: &str) -> anyhow::Result<()> {
        let file = self.state.with_extension("toml");
        std::fs::write(&file, format!("[models.{MODEL}]\n{line}\n"))?;
        self.set("POMONA_CONFIG", file);
        Ok(())
    }

    /// Stops node and engine as a service manager does, and starts them on the same state.
    pub(super) fn restart(&mut self) -> anyhow::Result<()> {
        self.process = None;
        let log = self.state.with_extension("log");
        let ready = self.ports.node_url("/v1/ready");
        self.process = Some(Process::serve(self.command().arg("up"), &log, &ready)?);
        Ok(())
    }

    /// The URL of its node's `/v1`.
    pub(super) fn base(&self) -> String {
        self.ports.node_url("/v1")
    }

    /// The process ids of its node and of its engine.
    pub(super) fn pids(&self) -> anyhow::Result<[u32; 2]> {
        let node = self.process.as_ref().context("it is stopped")?.id();
        let engine = resources::engines(node)?.first().copied();
        Ok([node, engine.context("no engine runs")?])
    }

    pub(super) fn memory(&self) -> anyhow::Result<Memory> {
        Memory::read(self.ports.coordinator, &[MODEL])
    }

    /// The size of its disk cache, by `pomona cache`.
    pub(super) fn cache_bytes(&self) -> anyhow::Result<u64> {
        let bytes = self.json(&["cache"])?["bytes"].as_u64();
        bytes.context("`pomona cache` shows no bytes")
    }

    /// Loads an unloaded model or unloads a loaded one, and waits for the engine.
    pub(super) fn set_loaded(&self, name: &str, is_loaded: bool) -> anyhow::Result<()> {
        // The coordinator may not know a model yet that is still loading after a start.
        self.wait_for_model(name, !is_loaded)?;
        let replicas = if is_loaded { "1" } else { "0" };
        let mut place = self.command();
        output("model place", place.args(["model", "place", name, "--replicas", replicas]))?;
        self.wait_for_model(name, is_loaded)
    }

    fn wait_for_model(&self, name: &str, is_loaded: bool) -> anyhow::Result<()> {
        let state = if is_loaded { "loaded" } else { "unloaded" };
        self.wait_for_node(&format!("{name} as {state}"), |node| {
            (node["report"]["engine"]["models"][name].is_object() == is_loaded).then_some(())
        })
    }

    /// The usable context of [`MODEL`], in tokens.
    pub(super) fn usable_context(&self) -> anyhow::Result<u64> {
        self.wait_for_node("a usable context", |node| {
            node["report"]["engine"]["models"][MODEL].as_object()?;
            node["capacity"]["engine"]["contexts"][MODEL].as_u64()
        })
    }

    /// Waits until `find` finds something in the node's status.
    fn wait_for_node<T>(&self, what: &str, find: impl Fn(&Value) -> Option<T>) -> anyhow::Result<T> {
        let deadline = Instant::now() + LOAD_TIMEOUT;
        loop {
            if let Some(found) = find(&self.json(&["status"])?["nodes"][0]) {
                return Ok(found);
            }
            ensure!(Instant::now() < deadline, "the node's status does not show {what}");
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    fn json(&self, arguments: &[&str]) -> anyhow::Result<Value> {
        let shown = output(&arguments.join(" "), self.command().arg("--json").args(arguments))?;
        Ok(serde_json::from_str(&shown)?)
    }

    fn command(&self) -> Command {
        let mut command = default_pomona(&self.programs, &self.state, self.ports);
        command.env("POMONA_ENGINE_DEVICE", "cpu");
        command.envs(self.variables.iter().cloned());
        command
    }
}
