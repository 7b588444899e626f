//! Pomona and mlx_lm.server on the same weights, side by side.

use std::ffi::OsString;
use std::path::Path;

use pomona_rig::{Ports, Process, servers};
use serde_json::json;

use super::THREADS;
use super::machines::cluster;
use crate::commands::run;
use crate::load::Server;
use crate::{model, python};

pub(super) struct Rivals {
    pub(super) ours: Server,
    pub(super) theirs: Server,
    _peer: servers::Server,
    _pomona: Process,
}

/// What both are started with.
pub(super) struct Terms<'a> {
    pub(super) programs: &'a Path,
    /// For Pomona's state and the logs.
    pub(super) work: &'a Path,
    pub(super) weights: &'a Path,
    /// Pomona has the weights under each of these names; the first is asked.
    pub(super) names: &'a [&'a str],
    /// Folder of the Python packages with mlx-lm.
    pub(super) packages: &'a Path,
    pub(super) environment: &'a [(&'a str, OsString)],
}

/// Starts both on the default model in f32, for processors.
pub(super) fn in_f32(programs: &Path, work: &Path, names: &[&str]) -> anyhow::Result<Rivals> {
    let packages = python::oracle()?;
    let state = work.join("state");
    let name = model::ensure(&state, &programs.join("pomona"))?;
    let weights = work.join("f32");
    let script = crate::root().join("xtask/mlx/dequantize.py");
    let stored = state.join("node/models").join(name);
    run("dequantize", python::python(&packages).arg(script).args([&stored, &weights]))?;
    std::fs::remove_dir_all(&stored)?;
    start(&Terms {
        programs,
        work,
        weights: &weights,
        names,
        packages: &packages,
        environment: &[("OPENBLAS_NUM_THREADS", THREADS.into())],
    })
}

pub(super) fn start(terms: &Terms<'_>) -> anyhow::Result<Rivals> {
    let state = terms.work.join("state");
    let environment = || terms.environment.iter().map(|(name, value)| (*name, value));
    for name in terms.names {
        model::import(&terms.programs.join("pomona"), &state, name, terms.weights)?;
    }
    let mut peer = servers::mlx_lm(terms.packages, terms.weights);
    peer.args(["--decode-concurrency", "32", "--prompt-concurrency", "8"]).envs(environment());
    let peer = servers::Server::start(&mut peer, &terms.work.join("mlx_lm.log"), "/v1/models")?;
    let ports = Ports::free();
    let pomona = Process::serve(
        cluster(terms.programs, &state, "mlx", ports).envs(environment()),
        &terms.work.join("pomona.log"),
        &ports.coordinator_url("/v1/ready"),
    )?;
    let ours = Server {
        base: ports.coordinator_url("/v1"),
        model: terms.names.first().copied().unwrap_or_default().into(),
        interactive: json!({ "service_tier": "priority" }),
        batch: json!({ "service_tier": "flex" }),
        interactive_model: None,
    };
    let theirs = Server {
        base: peer.url("/v1"),
        model: terms.weights.display().to_string(),
        interactive: json!({}),
        batch: json!({}),
        interactive_model: None,
    };
    Ok(Rivals { ours, theirs, _peer: peer, _pomona: pomona })
}
