//! Libraries that are preloaded into the engine and its tests on Linux. Each C file of this folder says what it does.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use pomona_rig::cheap_engine;

use crate::commands::{run, write_if_changed};

const CHEAP_MLX: &str = "cheap_mlx.so";
const METAL_PAGES: &str = "metal_pages.so";
/// Names the libraries that `run-test.sh` gives to the engine's tests.
const VARIABLE: &str = "POMONA_TEST_PRELOAD";
/// The script that stands for `pomona-engine` on the machines of tests.
const ENGINE_SCRIPT: &str = "cheap-engine";

/// Builds the libraries and the engine's script into the folder of the programs.
pub(super) fn build(programs: &Path) -> anyhow::Result<()> {
    if !cfg!(target_os = "linux") {
        return Ok(());
    }

    for library in [CHEAP_MLX, METAL_PAGES] {
        let source = crate::root().join("xtask/src/test").join(library).with_extension("c");
        let mut compiler = Command::new("cc");
        compiler.args(["-O2", "-shared", "-fPIC", "-o"]).arg(programs.join(library));
        run("cc", compiler.arg(source).arg("-ldl"))?;
    }

    let script = format!(
        r#"#!/bin/sh
export LD_PRELOAD="{CHEAP_MLX} $LD_PRELOAD" LD_LIBRARY_PATH="${{0%/*}}${{LD_LIBRARY_PATH:+:$LD_LIBRARY_PATH}}"
exec "${{0%/*}}/pomona-engine" "$@"
"#
    );
    write_if_changed(&programs.join(ENGINE_SCRIPT), &script)?;
    Ok(fs::set_permissions(programs.join(ENGINE_SCRIPT), fs::Permissions::from_mode(0o755))?)
}

/// Makes the engine cheap in a run of nextest: in its own tests, and on the machines of others.
pub(super) fn configure(nextest: &mut Command, programs: &Path) {
    if cfg!(target_os = "linux") {
        nextest.env(VARIABLE, CHEAP_MLX).env(cheap_engine::VARIABLE, programs.join(ENGINE_SCRIPT));
    }
}

/// Gives the engine's tests a Mac's allocator too.
pub(super) fn add_metal_pages(nextest: &mut Command) {
    nextest.env(VARIABLE, format!("{CHEAP_MLX} {METAL_PAGES}"));
}
