//! The last release, built for the update scenario.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use crate::commands::{CI, cargo, run};

/// The commit of the last release; CHANGELOG.md has its version.
const COMMIT: &str = "4b2fb2be";

/// Builds its `pomona`, once. Returns the folder.
pub(crate) fn build() -> anyhow::Result<PathBuf> {
    let folder = crate::target().join("released").join(COMMIT);
    let (source, archive, programs) = (folder.join("source"), folder.join("source.tar"), folder.join(CI));
    if programs.join("pomona").exists() {
        return Ok(programs);
    }

    fs::create_dir_all(&source)?;
    let mut git = Command::new("git");
    git.current_dir(crate::root()).args(["archive", "--output"]).arg(&archive).arg(COMMIT);
    run("the released source", &mut git)?;
    run("tar", Command::new("tar").arg("-xf").arg(&archive).arg("-C").arg(&source))?;

    let mut command = cargo();
    command.current_dir(&source).args(["build", "--profile", CI, "--locked", "-p", "pomona"]);
    run("build of the released version", command.arg("--target-dir").arg(&folder))?;
    Ok(programs)
}
