//! The programs of a Mac package, with each of Apple's builds of MLX in a folder `mlx-VERSION`. The link `mlx` selects
//! the one for the oldest macOS, until an installer knows the machine.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::ensure;

use super::layout::{RUN_PATH, library_folder};
use super::macho::MachO;
use super::{Build, PROGRAMS, checks};
use crate::commands::run;
use crate::darwin::rust_tool;
use crate::mlx::platform::{METAL_BUILDS, MIN_MACOS};
use crate::mlx::wheels::LIBRARIES;

/// Fills and checks `libexec`, and returns the files that are not our programs.
pub(super) fn bundle(build: Build, programs: &Path, libexec: &Path) -> anyhow::Result<Vec<PathBuf>> {
    for program in PROGRAMS {
        let (built, packed) = (programs.join(program), libexec.join(program));
        match build {
            Build::Mac => finish_on_mac(&built, &packed)?,
            _ => strip(&built, &packed)?,
        }
    }
    let mut bundled = Vec::new();
    for metal in METAL_BUILDS {
        let folder = libexec.join(library_folder(metal.min_macos));
        fs::create_dir(&folder)?;
        for entry in fs::read_dir(metal.wheels.install()?.join(LIBRARIES))? {
            let entry = entry?;
            if entry.file_type()?.is_file() {
                fs::copy(entry.path(), folder.join(entry.file_name()))?;
                bundled.push(folder.join(entry.file_name()));
            }
        }
    }
    bundled.sort();
    std::os::unix::fs::symlink(library_folder(MIN_MACOS), libexec.join("mlx"))?;

    let findings = checks::check(libexec)?;
    ensure!(
        findings.faults.is_empty(),
        "the package would not run on a Mac:\n  {}",
        findings.faults.join("\n  ")
    );
    println!(
        "static checks passed: {} imports from bundled libraries, {} signed pages, run paths, minimum macOS",
        findings.imports, findings.pages
    );
    Ok(bundled)
}

/// LLVM's tool writes the signature anew. The checks read the undefined symbols.
pub(super) fn strip(built: &Path, packed: &Path) -> anyhow::Result<()> {
    let mut objcopy = rust_tool("rust-objcopy")?;
    run("strip", objcopy.args(["--strip-all", "--keep-undefined"]).arg(built).arg(packed))
}

/// A native build has the run path of the checkout, so that its tests run.
fn finish_on_mac(built: &Path, packed: &Path) -> anyhow::Result<()> {
    run("strip", Command::new("/usr/bin/strip").arg("-o").arg(packed).arg(built))?;
    if let Some(old) = MachO::read(packed)?.run_paths.first() {
        let mut edit = Command::new("/usr/bin/install_name_tool");
        run("install_name_tool", edit.args(["-rpath", old, RUN_PATH]).arg(packed))?;
    }
    let mut sign = Command::new("/usr/bin/codesign");
    run("codesign", sign.args(["--force", "--sign", "-"]).arg(packed))
}
