//! The folder that measures on another machine. It needs neither network nor Rust there, but CUDA 13 and Python with
//! transformers.

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, anyhow};
use pomona_rig::Ports;

use super::cases::{Side, sampling};
use crate::bench::machines::default_pomona;
use crate::commands::{output, run};
use crate::{figures, mlx, python, up};

/// Version on the machine with the GPU.
pub(super) const PYTHON: &str = "3.12";
/// The engine's libraries beside MLX.
const LIBRARIES: [&str; 3] = ["libopenblas.so", "libgfortran.so", "libquadmath.so"];
const SCRIPTS: [&str; 2] = ["gpu_model.py", "gpu_peer.py"];
const LOG_TAIL_LINES: usize = 8;

pub(super) struct Folder {
    root: PathBuf,
    programs: PathBuf,
    scripts: PathBuf,
    packages: PathBuf,
    environment: Vec<(&'static str, OsString)>,
    pub(super) ports: Ports,
    is_dry_run: bool,
}

/// Packs programs, scripts and libraries. Weights and results of earlier runs stay.
pub(super) fn pack() -> anyhow::Result<PathBuf> {
    mlx::ensure()?;
    let programs = up::build_release()?;
    let packages = python::install_alone_for("gpu", PYTHON)?;
    let folder = crate::target().join("bench/gpu");
    let _ = fs::remove_dir_all(folder.join("python"));
    fs::create_dir_all(&folder)?;
    let engine = programs.join("pomona-engine");
    let linked = output("ldd", Command::new("ldd").arg(&engine))?;
    let libraries = linked.lines().filter_map(|line| {
        let mut words = line.split_whitespace();
        let (name, path) = (words.next()?, words.nth(1)?);
        let is_needed = LIBRARIES.iter().any(|library| name.starts_with(library));
        is_needed.then(|| PathBuf::from(path))
    });
    let scripts = SCRIPTS.map(|script| crate::root().join("xtask/mlx").join(script));
    let files = [std::env::current_exe()?, programs.join("pomona"), engine];
    for file in files.into_iter().chain(scripts).chain(libraries) {
        let name = file.file_name().context("no file name")?;
        fs::copy(&file, folder.join(name)).with_context(|| format!("cannot copy {}", file.display()))?;
    }
    fs::write(folder.join("commit"), figures::commit().unwrap_or_default())?;
    let mut copy = Command::new("cp");
    run("copy", copy.arg("-r").arg(packages).arg(folder.join("python")))?;
    Ok(folder)
}

impl Folder {
    /// The folder of this program, if it is a packed one.
    pub(super) fn packed() -> anyhow::Result<Option<Self>> {
        let program = std::env::current_exe()?;
        let here = program.parent().context("no folder")?;
        if !here.join("python").exists() {
            return Ok(None);
        }
        Ok(Some(Self {
            root: here.to_owned(),
            programs: here.to_owned(),
            scripts: here.to_owned(),
            packages: here.join("python"),
            environment: vec![("LD_LIBRARY_PATH", library_path(here)?)],
            ports: Ports::free(),
            is_dry_run: false,
        }))
    }

    pub(super) fn dry_run(programs: &Path) -> anyhow::Result<Self> {
        Ok(Self {
            root: crate::target().join("bench/gpu-dry-run"),
            programs: std::path::absolute(programs)?,
            scripts: crate::root().join("xtask/mlx"),
            packages: python::oracle()?,
            environment: Vec::new(),
            ports: Ports::free(),
            is_dry_run: true,
        })
    }

    pub(super) fn results(&self) -> PathBuf {
        self.root.join("gpu.json")
    }

    pub(super) fn state(&self, model: &str) -> PathBuf {
        self.root.join("work").join(model)
    }

    /// Weights are generated inside Pomona's store, because a pull would copy them.
    pub(super) fn weights(&self, model: &str) -> PathBuf {
        self.state(model).join("node/models").join(model)
    }

    pub(super) fn log(&self, model: &str, side: Side) -> PathBuf {
        self.state(model).join(format!("{}.log", side.name().replace(' ', "-")))
    }

    pub(super) fn print_log_tail(&self, model: &str, side: Side) {
        let log = fs::read_to_string(self.log(model, side)).unwrap_or_default();
        let skipped = log.lines().count().saturating_sub(LOG_TAIL_LINES);
        for line in log.lines().skip(skipped) {
            println!("        | {line:.200}");
        }
    }

    pub(super) fn script(&self, name: &str) -> Command {
        let mut command = python::python(&self.packages);
        command.arg(self.scripts.join(name)).env("HF_HUB_OFFLINE", "1");
        command.envs(self.environment.clone());
        command
    }

    /// Pomona with default settings, and a store that has only this model.
    pub(super) fn pomona(&self, model: &str) -> Command {
        let mut command = default_pomona(&self.programs, &self.state(model), self.ports);
        command.env_remove("POMONA_CONFIG");
        command.envs(self.environment.clone());
        command
    }

    pub(super) fn engine(&self, timeout_s: u64) -> Command {
        let mut command = Command::new("timeout");
        command.args(["-s", "KILL", &timeout_s.to_string()]);
        command.arg(self.programs.join("pomona-engine"));
        command.envs(self.environment.clone());
        command
    }

    /// Generates missing weights, all models at once: hashing them for the store takes one core each.
    pub(super) fn prepare(&self, models: &[&str]) -> anyhow::Result<()> {
        std::thread::scope(|scope| {
            let threads: Vec<_> =
                models.iter().map(|model| scope.spawn(move || self.prepare_model(model))).collect();
            threads
                .into_iter()
                .try_for_each(|thread| thread.join().map_err(|_| anyhow!("a thread panicked"))?)
        })
    }

    fn prepare_model(&self, model: &str) -> anyhow::Result<()> {
        let weights = self.weights(model);
        if !weights.join("config.json").exists() {
            let mut generate = self.script("gpu_model.py");
            generate.arg(model).arg(&weights);
            run(model, generate.args(self.is_dry_run.then_some("tiny")))?;
            println!("generated {model}");
        }

        write_sampling(&weights, model)?;

        // Listing the store records new folders.
        let listed = output(model, self.pomona(model).args(["--json", "model", "list"]))?;
        anyhow::ensure!(listed.contains(model), "Pomona's store refuses {}", weights.display());
        Ok(())
    }
}

/// Also completes the weights of an earlier run. A current file stays untouched, so that the store sees no change.
fn write_sampling(weights: &Path, model: &str) -> anyhow::Result<()> {
    let (path, text) = (weights.join("generation_config.json"), sampling(model).to_string());
    if fs::read_to_string(&path).is_ok_and(|stored| stored == text) {
        return Ok(());
    }
    fs::write(&path, text).with_context(|| format!("cannot write {}", path.display()))
}

/// MLX's CUDA library and NVIDIA's, which Python packages bring, come first.
fn library_path(here: &Path) -> anyhow::Result<OsString> {
    let find =
        "import glob, sys; print(':'.join(d for p in sys.path for d in glob.glob(p + '/nvidia/*/lib')))";
    let nvidia = output("python3", Command::new("python3").args(["-c", find]))?;
    let mut path = OsString::new();
    for folder in [here.join("python/mlx/lib"), here.join("python/mlx_cuda_13.libs"), here.to_owned()] {
        path.push(folder);
        path.push(":");
    }
    path.push(nvidia.trim());
    path.push(":");
    path.push(std::env::var_os("LD_LIBRARY_PATH").unwrap_or_default());
    Ok(path)
}
