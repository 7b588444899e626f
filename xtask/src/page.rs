//! Tools for the cluster's page: a browser for its test, and Deno for its checks.

use std::path::PathBuf;
use std::process::Command;

use anyhow::bail;

use crate::commands::{exists, run};
use crate::{apt, python};

/// The page's folder, from the repository's root.
pub(crate) const FOLDER: &str = "common/api/page";
const BROWSERS: [&str; 3] =
    ["chromium", "google-chrome", "/Applications/Google Chrome.app/Contents/MacOS/Google Chrome"];

/// Finds Chromium, or installs it where this user may.
pub(crate) fn browser() -> anyhow::Result<&'static str> {
    match BROWSERS.into_iter().find(|browser| exists(browser)) {
        Some(browser) => Ok(browser),
        None if cfg!(target_os = "macos") => bail!("Chrome is missing: brew install --cask google-chrome"),
        None => apt::install(&["chromium", "fonts-dejavu-core"]).map(|()| "chromium"),
    }
}

/// The variables with which the test of the page runs.
pub(crate) fn test_variables(browser: &str) -> anyhow::Result<Vec<(&'static str, PathBuf)>> {
    Ok(vec![("POMONA_TEST_BROWSER", browser.into()), ("POMONA_TEST_PLAYWRIGHT", python::install("browser")?)])
}

/// Checks format, lints and types.
pub(crate) fn verify() -> anyhow::Result<()> {
    run("deno", deno()?.args(["fmt", "--check"]))?;
    run("deno", deno()?.arg("lint"))?;
    run("deno", deno()?.args(["check", "."]))
}

pub(crate) fn format() -> anyhow::Result<()> {
    run("deno", deno()?.arg("fmt"))
}

/// Deno, in the page's folder.
pub(crate) fn deno() -> anyhow::Result<Command> {
    let mut deno = Command::new(python::install("deno")?.join("bin/deno"));
    deno.current_dir(crate::root().join(FOLDER))
        .env("DENO_DIR", crate::target().join("deno"))
        .env("DENO_NO_UPDATE_CHECK", "1");
    Ok(deno)
}
