//! Libraries that are preloaded into the engine and its tests on Linux. Each C file of this folder says what it does.

use std::path::Path;
use std::process::Command;

use crate::commands::run;

pub(super) const CHEAP_MLX: &str = "cheap_mlx.so";
const METAL_PAGES: &str = "metal_pages.so";
/// Names the libraries that `run-test.sh` gives to the engine's tests.
const VARIABLE: &str = "POMONA_TEST_PRELOAD";

/// Builds the libraries into the folder of the programs.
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
    Ok(())
}

/// Makes the engine's own tests cheap in a run of nextest.
pub(super) fn configure(nextest: &mut Command) {
    if cfg!(target_os = "linux") {
        nextest.env(VARIABLE, CHEAP_MLX);
    }
}

/// Gives the engine's tests a Mac's allocator too.
pub(super) fn add_metal_pages(nextest: &mut Command) {
    nextest.env(VARIABLE, format!("{CHEAP_MLX} {METAL_PAGES}"));
}
