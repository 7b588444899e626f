//! Packages for Node, as npm is configured here.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, bail};

use crate::commands::{exists, run};

/// Installs what a `package.json` names into a folder below `target`, once.
pub(crate) fn install(file: &str) -> anyhow::Result<PathBuf> {
    let wanted = std::fs::read_to_string(crate::root().join(file))?;
    let folder = crate::target().join("node");
    let done = folder.join(".done");
    if std::fs::read_to_string(&done).is_ok_and(|installed| installed == wanted) {
        return Ok(folder);
    }
    if !exists("npm") {
        bail!("Node.js 26 with npm is needed: install it from https://nodejs.org");
    }
    let _ = std::fs::remove_dir_all(&folder);
    std::fs::create_dir_all(&folder)?;
    std::fs::write(folder.join("package.json"), &wanted)?;
    println!("installing coding agents (packages for Node)");
    let mut npm = Command::new("npm");
    npm.args(["install", "--no-audit", "--no-fund", "--ignore-scripts", "--silent"]);
    run("npm", npm.current_dir(&folder))?;
    // These two put the program for this machine in its place.
    for script in ["@anthropic-ai/claude-code/install.cjs", "opencode-ai/postinstall.mjs"] {
        let script = folder.join("node_modules").join(script);
        let mut node = Command::new("node");
        run("node", node.arg(&script).current_dir(script.parent().context("no folder")?))?;
    }
    std::fs::write(done, wanted)?;
    Ok(folder)
}
