//! The released versions, built for the update scenario.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use crate::commands::{CI, cargo, run};

/// The released commits, newest first; `common/src/protocol_versions.rs` has their versions.
const COMMITS: [&str; 11] = [
    "b1e4bf00", "2648d6a3", "f61c0310", "3de84ea2", "2e98e16b", "5daa619f", "4a3ec82e", "42811be1",
    "9e36af6a", "4c73439", "c3a581d",
];

/// Builds the `pomona` of each, once. Returns their folders, which are named after the commits.
pub(crate) fn build() -> anyhow::Result<Vec<PathBuf>> {
    COMMITS.into_iter().map(build_commit).collect()
}

fn build_commit(commit: &str) -> anyhow::Result<PathBuf> {
    let released = crate::target().join("released");
    let folder = released.join(commit);
    if folder.join("pomona").exists() {
        return Ok(folder);
    }

    // All releases use one path: for an equal version number, cargo would check the earlier release's files for changes.
    let (source, archive) = (released.join("source"), released.join("source.tar"));
    if source.exists() {
        fs::remove_dir_all(&source)?;
    }
    fs::create_dir_all(&source)?;
    let mut git = Command::new("git");
    git.current_dir(crate::root()).args(["archive", "--output"]).arg(&archive).arg(commit);
    run("the released source", &mut git)?;
    // With today's times, or cargo would take the crates of the other release for current.
    let mut tar = Command::new("tar");
    run("tar", tar.arg("-xmf").arg(&archive).arg("-C").arg(&source))?;

    let mut command = cargo();
    command
        .current_dir(&source)
        .args(["build", "--profile", CI, "--locked", "-p", "pomona"])
        .arg("--target-dir")
        .arg(&released);
    run("build of the released version", &mut command)?;

    fs::create_dir_all(&folder)?;
    fs::copy(released.join(CI).join("pomona"), folder.join("pomona"))?;
    Ok(folder)
}
