//! Pomona and mlx_lm.server on the same weights, side by side.

use std::ffi::OsString;
use std::path::Path;

use serde_json::json;

use super::{Running, THREADS, cluster, wait_for};
use crate::commands::run;
use crate::load::Server;
use crate::{model, python};

pub(super) struct Rivals {
    pub(super) ours: Server,
    pub(super) theirs: Server,
    _processes: [Running; 2],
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
    run(
        "dequantize",
        python::python(&packages).arg(script).args([&stored, &weights]),
    )?;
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
    let mut peer = python::python(terms.packages);
    peer.args(["-m", "mlx_lm", "server", "--port", "18080"])
        .args(["--decode-concurrency", "32", "--prompt-concurrency", "8"])
        .arg("--model")
        .arg(terms.weights)
        .envs(environment());
    let mut pomona = cluster(terms.programs, &state, "mlx", [17710, 17711, 17712]);
    pomona.envs(environment());
    let processes = [
        Running::start(&mut peer, &terms.work.join("mlx_lm.log"))?,
        Running::start(&mut pomona, &terms.work.join("pomona.log"))?,
    ];
    wait_for("http://127.0.0.1:18080/v1/models")?;
    wait_for("http://127.0.0.1:17711/v1/ready")?;
    let ours = Server {
        base: "http://127.0.0.1:17711/v1".into(),
        model: terms.names.first().copied().unwrap_or_default().into(),
        interactive: json!({ "service_tier": "priority" }),
        batch: json!({ "service_tier": "flex" }),
        interactive_model: None,
    };
    let theirs = Server {
        base: "http://127.0.0.1:18080/v1".into(),
        model: terms.weights.display().to_string(),
        interactive: json!({}),
        batch: json!({}),
        interactive_model: None,
    };
    Ok(Rivals {
        ours,
        theirs,
        _processes: processes,
    })
}
