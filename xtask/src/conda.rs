//! Programs from conda-forge, for those whose makers publish none on the Python index.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::Context;

use crate::commands::{exists, lock, run};

/// Finds a program that can create conda environments.
pub(crate) fn installer() -> anyhow::Result<&'static str> {
    ["micromamba", "mamba", "conda"]
        .into_iter()
        .find(|program| exists(program))
        .context("programs from conda-forge need micromamba, mamba or conda in PATH; on a Mac: brew install micromamba")
}

/// Installs pinned packages such as `actionlint==1.7.12` into `target/conda/NAME`, once. Returns its `bin` folder.
pub(crate) fn install(name: &str, packages: &[&str]) -> anyhow::Result<PathBuf> {
    let prefix = crate::target().join("conda").join(name);
    let done = prefix.join(".done");
    let wanted = packages.join(" ");
    if !fs::read_to_string(&done).is_ok_and(|installed| installed == wanted) {
        // All environments share one cache of packages.
        let _lock = lock("conda")?;
        let mut create = Command::new(installer()?);
        create.args(["create", "--yes", "--quiet", "--override-channels"]);
        create.args(["--channel", "conda-forge", "--prefix"]).arg(&prefix);
        let _ = fs::remove_dir_all(&prefix);
        println!("installing {wanted} (conda-forge)");
        run(name, create.args(packages))?;
        fs::write(done, wanted)?;
    }
    Ok(prefix.join("bin"))
}

/// The front end that checks the address spaces of kernels. Debian 12's default clang is too old, and Apple's
/// compiler, for which this one stands, lags behind the latest.
pub(crate) fn clang() -> anyhow::Result<PathBuf> {
    Ok(install("clang", &["clang-19==19.1.7"])?.join("clang-19"))
}
