//! Prometheus, for the test of the dashboard and the alert rules.

use std::path::PathBuf;
use std::process::Command;

use anyhow::ensure;

use crate::apt;
use crate::commands::{exists, run};

/// Finds the program, or unpacks Debian's: installing that package would start a service.
pub(crate) fn program() -> anyhow::Result<PathBuf> {
    if exists("prometheus") {
        return Ok("prometheus".into());
    }
    ensure!(cfg!(target_os = "linux"), "Prometheus is missing: brew install prometheus");
    let folder = crate::target().join("prometheus");
    let program = folder.join("usr/bin/prometheus");
    if !program.exists() {
        std::fs::create_dir_all(&folder)?;
        let unpack = || {
            let script = "apt-get download -qq prometheus && dpkg-deb --extract prometheus_*.deb .";
            run("Prometheus", Command::new("sh").args(["-c", script]).current_dir(&folder))
        };
        // Only root may update the lists of packages.
        unpack().or_else(|_| apt::update().and_then(|()| unpack()))?;
    }
    Ok(program)
}
