//! The real engine behind a script that lowers its priority, and on Linux saves it processor time. Benchmarks have none.

use std::process::Command;

/// Names the script, which `cargo xtask test` writes.
pub const VARIABLE: &str = "POMONA_TEST_CHEAP_ENGINE";

/// Makes a `pomona` command start its engine through the script, if there is one.
pub fn configure(command: &mut Command) {
    command.envs(std::env::var_os(VARIABLE).map(|script| ("POMONA_ENGINE_PROGRAM", script)));
}
