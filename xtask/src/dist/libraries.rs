//! Puts what the engine loads at run time beside it.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context;

use crate::commands::{RELEASE, apt_install, exists, output, run};

/// Libraries that every system has, and that have to match its loader.
const SYSTEM_LIBRARIES: [&str; 7] = [
    "libc",
    "libdl",
    "libgcc_s",
    "libm",
    "libpthread",
    "librt",
    "libstdc++",
];

pub(super) fn ensure_tools() -> anyhow::Result<()> {
    if cfg!(target_os = "linux") && !exists("patchelf") {
        apt_install(&["patchelf"])?;
    }
    Ok(())
}

/// Returns the files that it added to `libexec`.
pub(super) fn bundle(libexec: &Path) -> anyhow::Result<Vec<PathBuf>> {
    if cfg!(target_os = "macos") {
        // MLX itself is linked statically there.
        let kernels = libexec.join("mlx.metallib");
        fs::copy(crate::target().join(RELEASE).join("mlx.metallib"), &kernels)
            .context("the build left no mlx.metallib")?;
        return Ok(vec![kernels]);
    }
    ensure_tools()?;
    let engine = libexec.join("pomona-engine");
    let mut bundled = Vec::new();
    for line in output("ldd", Command::new("ldd").arg(&engine))?.lines() {
        let Some((name, found)) = line.trim().split_once(" => ") else {
            continue;
        };
        if name.starts_with('/')
            || name
                .split('.')
                .next()
                .is_some_and(|stem| SYSTEM_LIBRARIES.contains(&stem))
        {
            continue;
        }
        let (path, _address) = found
            .rsplit_once(" (")
            .with_context(|| format!("{name} is {found}"))?;
        fs::copy(path, libexec.join(name))?;
        bundled.push(libexec.join(name));
    }
    // Unlike RUNPATH, RPATH also holds for the libraries' own dependencies.
    run(
        "patchelf",
        Command::new("patchelf")
            .args(["--force-rpath", "--set-rpath", "$ORIGIN"])
            .arg(engine),
    )?;
    run(
        "patchelf",
        Command::new("patchelf")
            .arg("--remove-rpath")
            .arg(libexec.join("libmlx.so")),
    )?;
    Ok(bundled)
}
