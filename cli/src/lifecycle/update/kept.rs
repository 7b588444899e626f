//! The programs and the state from before an update that failed too late to go back by itself, as nearly every failure
//! of a single coordinator does. Their folder serves as a package for `pomona update`.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context;
use pomona_admin::shell_quoted;
use pomona_common::{StateFolder, durable};

use crate::host::installation::{Installation, or_absent};
use crate::lifecycle::update::package::{self, STAGE_TIMEOUT};
use crate::lifecycle::update::saved_state;

const PROGRAMS: &str = "programs";

/// Moves the saved state and the replaced programs to where later updates leave them alone.
pub(super) fn keep(state: &Path, installation: &Installation) -> anyhow::Result<()> {
    let state = StateFolder::new(state);
    let kept = state.kept_update(pomona_clocks::wall_s());
    durable::rename(&state.before_update(), &kept)?;
    // The prefix may be on another disk.
    let partial = kept.join(PROGRAMS).with_extension("partial");
    copy_tree(&installation.previous(), &partial)?;
    durable::publish(&partial, &kept.join(PROGRAMS))?;
    Ok(fs::remove_dir_all(installation.previous())?)
}

fn copy_tree(from: &Path, to: &Path) -> anyhow::Result<()> {
    let mut command = Command::new("cp");
    package::output(command.args(["-RP", "--"]).arg(from).arg(to), STAGE_TIMEOUT)?;
    Ok(())
}

/// The kept folder of this state folder that `package` names.
pub(super) fn find(state: &Path, package: &Path) -> Option<PathBuf> {
    let package = fs::canonicalize(package).ok()?;
    all(state).into_iter().find(|kept| *kept == package)
}

/// A line for each kept folder, with the command that returns to it.
pub(super) fn advice(state: &Path) -> String {
    let line = |kept: PathBuf| {
        let version = package::version(&Installation { prefix: kept.join(PROGRAMS) });
        let quoted = shell_quoted(&kept.to_string_lossy());
        format!("\nTo go back to {version} and its state: pomona update {quoted}")
    };
    all(state).into_iter().map(line).collect()
}

pub(super) fn stage(kept: &Path, installation: &Installation) -> anyhow::Result<()> {
    copy_tree(&kept.join(PROGRAMS), &installation.staged().prefix)
        .context("cannot copy the kept programs, so nothing was changed")
}

/// Restores the state as a backup: the coordinator has voted or committed since.
pub(super) fn restore(kept: &Path, state: &Path) -> io::Result<()> {
    or_absent(fs::remove_file(StateFolder::new(state).raft_marker()))?;
    saved_state::restore_from(kept, state)
}

/// Oldest first.
fn all(state: &Path) -> Vec<PathBuf> {
    let is_kept = |path: &PathBuf| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        name.starts_with(StateFolder::BEFORE_UPDATE) && path.join(PROGRAMS).is_dir()
    };
    let entries = fs::canonicalize(state).and_then(fs::read_dir).into_iter().flatten();
    let mut folders: Vec<PathBuf> = entries.flatten().map(|entry| entry.path()).filter(is_kept).collect();
    folders.sort();
    folders
}
