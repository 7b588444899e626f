//! `cargo xtask up` and `cargo xtask build`.

use std::path::PathBuf;
use std::process::Command;

use crate::commands::{RELEASE, cargo, run};
use crate::mlx;

/// Builds the programs in release; gives their folder.
pub(crate) fn build() -> anyhow::Result<PathBuf> {
    let mut command = cargo();
    command.args(["build", "--profile", RELEASE, "--locked", "-p", "pomona", "-p", "pomona-engine"]);
    run("build", &mut command)?;
    Ok(crate::target().join(RELEASE))
}

/// Sets up and builds.
pub(crate) fn prepare() -> anyhow::Result<PathBuf> {
    mlx::ensure_for_gpu()?;
    build()
}

/// Sets up, builds and starts. `pomona up` downloads the first model itself.
pub(crate) fn up() -> anyhow::Result<()> {
    let pomona = prepare()?.join("pomona");
    run("pomona up", Command::new(pomona).arg("up"))
}
