//! The script that stands for `pomona-engine` on the machines of tests, and the low priority of all that only computes.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use pomona_rig::cheap_engine;

use super::preload::CHEAP_MLX;
use crate::commands::write_if_changed;

const SCRIPT: &str = "cheap-engine";
/// The timers of nodes and coordinators assume a free core. At this value an engine weighs a ninth of one of them on
/// Linux, and still far more than `verify` at idle priority.
const NICENESS: &str = "10";
/// Gives [`NICENESS`] to `run-test.sh` and `tests/real_size`.
const NICENESS_VARIABLE: &str = "POMONA_TEST_NICENESS";

/// Writes the script into the folder of the programs.
pub(super) fn write(programs: &Path) -> anyhow::Result<()> {
    // The library keeps itself from a program's children, so `nice` must not load it.
    let preloading = format!(
        r#"env LD_PRELOAD="{CHEAP_MLX} $LD_PRELOAD" LD_LIBRARY_PATH="${{0%/*}}${{LD_LIBRARY_PATH:+:$LD_LIBRARY_PATH}}""#
    );
    let preloading = if cfg!(target_os = "linux") { preloading.as_str() } else { "" };
    let line = format!(r#"exec nice -n {NICENESS} {preloading} "${{0%/*}}/pomona-engine" "$@""#);

    let script = programs.join(SCRIPT);
    write_if_changed(&script, &format!("#!/bin/sh\n{line}\n"))?;
    Ok(fs::set_permissions(script, fs::Permissions::from_mode(0o755))?)
}

pub(super) fn configure(nextest: &mut Command, programs: &Path) {
    nextest.env(cheap_engine::VARIABLE, programs.join(SCRIPT)).env(NICENESS_VARIABLE, NICENESS);
}
