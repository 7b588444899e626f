//! Starts the scripts of `tests/real_size`, which tests and benchmarks share.

use std::path::Path;
use std::process::Command;

use crate::mlx::platform::LINUX_WHEELS;
use crate::mlx::wheels::HEADERS;

pub(crate) const NEEDS_LINUX: &str = "the simulated Metal device needs Linux";

/// The command of a script, with the arguments that each of them takes.
pub(crate) fn script(mut interpreter: Command, file: &str, programs: &Path) -> Command {
    interpreter
        .arg("-B")
        .arg(crate::root().join("tests/real_size").join(file))
        .arg("--programs")
        .arg(programs)
        .arg("--mlx-headers")
        .arg(LINUX_WHEELS.folder().join(HEADERS))
        .arg("--build")
        .arg(crate::target().join("real-size"));
    interpreter
}
