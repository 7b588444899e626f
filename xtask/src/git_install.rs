//! Installs the work tree as people do from a git URL, with nothing from this checkout's builds.

use std::path::Path;
use std::process::Command;

use anyhow::ensure;

use crate::commands::run;

pub(crate) fn install(prefix: &Path) -> anyhow::Result<()> {
    let repository = tempfile::tempdir()?;
    for arguments in ["init -q", "add -A", "-c user.name=test -c user.email= commit -qm snapshot"] {
        let mut git = Command::new("git");
        git.current_dir(crate::root())
            .env("GIT_DIR", repository.path())
            .env("GIT_WORK_TREE", crate::root())
            .env("GIT_CONFIG_GLOBAL", "/dev/null")
            .env_remove("GIT_INDEX_FILE");
        run("git", git.args(arguments.split(' ')))?;
    }
    let url = format!("file://{}", repository.path().display());
    let output = Command::new("sh")
        .arg(crate::root().join("install.sh"))
        .args(["--git", &url, "--prefix", "."])
        .current_dir(prefix)
        .output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}
