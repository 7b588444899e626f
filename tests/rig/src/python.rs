//! Python with the packages of a folder that `cargo xtask` has installed.

use std::path::{Path, PathBuf};
use std::process::Command;

/// File of an installed folder with the path of the Python that its packages were chosen for.
pub const INTERPRETER_FILE: &str = ".python";

pub fn recorded_interpreter(packages: &Path) -> Option<PathBuf> {
    let path = std::fs::read_to_string(packages.join(INTERPRETER_FILE));
    path.ok().map(PathBuf::from)
}

/// The Python that the packages were installed for: the default one may be too old for them.
pub fn interpreter(packages: &Path) -> PathBuf {
    recorded_interpreter(packages).unwrap_or_else(|| "python3".into())
}

/// Python with these packages.
pub fn python(packages: &Path) -> Command {
    let mut command = Command::new(interpreter(packages));
    command.env("PYTHONPATH", packages).env("PYTHONDONTWRITEBYTECODE", "1");
    command
}
