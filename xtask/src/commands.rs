//! Other programs.

use std::ffi::OsStr;
use std::fs::File;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, bail};
use pomona_common::hex;
use sha2::{Digest, Sha256};

/// Runs a command with its output on the terminal.
pub(crate) fn run(what: &str, command: &mut Command) -> anyhow::Result<()> {
    let status =
        command.status().with_context(|| format!("{what}: cannot start {:?}", command.get_program()))?;
    if !status.success() {
        bail!("{what}: {:?} ended with {status}", command.get_program());
    }
    Ok(())
}

/// Runs a command and gives its standard output.
pub(crate) fn output(what: &str, command: &mut Command) -> anyhow::Result<String> {
    let output = command
        .stderr(Stdio::inherit())
        .output()
        .with_context(|| format!("{what}: cannot start {:?}", command.get_program()))?;
    if !output.status.success() {
        bail!("{what}: {:?} ended with {}", command.get_program(), output.status);
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

pub(crate) fn is_root() -> anyhow::Result<bool> {
    Ok(output("id", Command::new("id").arg("-u"))?.trim() == "0")
}

/// Cargo, in the workspace's folder.
pub(crate) fn cargo() -> Command {
    build_tool(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()))
}

/// A program that runs cargo, in the workspace's folder.
pub(crate) fn build_tool(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    command.current_dir(crate::root());
    // Build scripts watch these variables of `cargo run`, so they would rebuild what plain cargo has built.
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
            command.env_remove(&name);
        }
    }
    command
}

/// The packages of the lockfile, as `cargo metadata` describes them.
pub(crate) fn locked_packages() -> anyhow::Result<Vec<serde_json::Value>> {
    let json = output("cargo metadata", cargo().args(["metadata", "--format-version", "1", "--locked"]))?;
    let mut metadata: serde_json::Value = serde_json::from_str(&json)?;
    Ok(serde_json::from_value(metadata["packages"].take())?)
}

/// Waits for the lock of this name, which lasts until the result is dropped. `verify` and the second tier install their
/// tools at the same time, in two processes.
pub(crate) fn lock(name: &str) -> anyhow::Result<File> {
    let folder = crate::target().join("locks");
    std::fs::create_dir_all(&folder)?;
    let file = File::create(folder.join(name))?;
    file.lock().with_context(|| format!("cannot lock {name} in {}", folder.display()))?;
    Ok(file)
}

/// Adds a `target` or a `component` to the toolchain. rustup has no lock of its own.
pub(crate) fn rustup_add(kind: &str, name: &str) -> anyhow::Result<()> {
    let _lock = lock("rustup")?;
    run("rustup", Command::new("rustup").args([kind, "add", name]))
}

pub(crate) fn sha256(bytes: &[u8]) -> String {
    hex::encode(Sha256::digest(bytes))
}

/// The build profile of tests and checks.
pub(crate) const CI: &str = "ci";
/// Build profile of the product and of benchmarks.
pub(crate) const RELEASE: &str = "release";

/// The whole workspace with all its tests. A package alone has other features of its dependencies, and most of these
/// would be built again.
pub(crate) const WORKSPACE: [&str; 4] = ["--locked", "--workspace", "--features", "pomona-tests/programs"];

/// A cargo command over the whole workspace.
pub(crate) fn cargo_all(what: &str, profile: &str) -> Command {
    let mut command = cargo();
    command.args([what, "--profile", profile]).args(WORKSPACE);
    command
}

/// One of the test programs of `tests/`, each of which has a name of its own.
pub(crate) fn cargo_test(name: &str, profile: &str) -> Command {
    let mut command = cargo_all("test", profile);
    command.args(["-q", "--test", name]);
    command
}

/// Whether a program answers to `--version`.
pub(crate) fn exists(program: &str) -> bool {
    Command::new(program)
        .arg("--version")
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .status()
        .is_ok_and(|status| status.success())
}

/// Writes a file unless it has that content already, so that nothing is rebuilt for nothing.
pub(crate) fn write_if_changed(path: &Path, text: &str) -> anyhow::Result<()> {
    if std::fs::read_to_string(path).is_ok_and(|old| old == text) {
        return Ok(());
    }
    if let Some(folder) = path.parent() {
        std::fs::create_dir_all(folder)?;
    }
    std::fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))
}
