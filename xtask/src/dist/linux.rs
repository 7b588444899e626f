//! The programs of a Linux package, with the libraries that the engine loads beside it.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context;

use super::PROGRAMS;
use crate::commands::{output, run};

/// Libraries that every system has, and that have to match its loader.
const SYSTEM_LIBRARIES: [&str; 7] = ["libc", "libdl", "libgcc_s", "libm", "libpthread", "librt", "libstdc++"];

/// Fills `libexec`, and returns the files that are not our programs.
pub(super) fn bundle(programs: &Path, libexec: &Path) -> anyhow::Result<Vec<PathBuf>> {
    for program in PROGRAMS {
        let mut strip = Command::new("strip");
        run("strip", strip.arg("-o").arg(libexec.join(program)).arg(programs.join(program)))?;
    }
    let engine = libexec.join("pomona-engine");
    let mut bundled = Vec::new();
    for line in output("ldd", Command::new("ldd").arg(&engine))?.lines() {
        let Some((name, found)) = line.trim().split_once(" => ") else {
            continue;
        };
        if name.starts_with('/')
            || name.split('.').next().is_some_and(|stem| SYSTEM_LIBRARIES.contains(&stem))
        {
            continue;
        }
        let (path, _address) = found.rsplit_once(" (").with_context(|| format!("{name} is {found}"))?;
        fs::copy(path, libexec.join(name))?;
        bundled.push(libexec.join(name));
    }
    // Unlike RUNPATH, RPATH also holds for the libraries' own dependencies.
    run("patchelf", Command::new("patchelf").args(["--force-rpath", "--set-rpath", "$ORIGIN"]).arg(engine))?;
    run("patchelf", Command::new("patchelf").arg("--remove-rpath").arg(libexec.join("libmlx.so")))?;
    Ok(bundled)
}
