//! Packages for Node, as npm is configured here.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, ensure};

use crate::commands::{exists, output, run};

const MIN_MAJOR: u32 = 26;

/// Installs what a `package.json` names into a folder below `target`, once.
pub(crate) fn install(file: &str) -> anyhow::Result<PathBuf> {
    let wanted = std::fs::read_to_string(crate::root().join(file))?;
    let folder = crate::target().join("node");
    let done = folder.join(".done");
    if std::fs::read_to_string(&done).is_ok_and(|installed| installed == wanted) {
        return Ok(folder);
    }
    let version = output("node", Command::new("node").arg("--version")).unwrap_or_default();
    ensure!(
        is_new_enough(&version) && exists("npm"),
        "Node.js {MIN_MAJOR} or later with npm is needed: install it from https://nodejs.org"
    );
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

/// `version` is what `node --version` prints.
fn is_new_enough(version: &str) -> bool {
    let major = version.trim_start_matches('v').split('.').next().and_then(|major| major.parse::<u32>().ok());
    major.is_some_and(|major| major >= MIN_MAJOR)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_older_or_missing_node_is_refused() {
        assert_eq!(["v26.0.1\n", "v100.2.0", "v24.11.0", ""].map(is_new_enough), [true, true, false, false]);
    }
}
