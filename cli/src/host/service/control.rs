//! Finds, stops, starts and removes services that are installed already, by whichever version.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context;
use pomona_common::platform::is_macos;

use crate::host::part::Part;
use crate::host::root;
use crate::host::service::{launchd, load, run, systemd};
use crate::host::settings::{Settings, absolute};
use crate::terminal::tables;

/// An installed service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Installed {
    pub(crate) part: Part,
    pub(crate) program: PathBuf,
    state: Option<String>,
}

impl Installed {
    /// The services of this machine, on any state folder.
    pub(crate) fn all() -> Vec<Self> {
        let installed = |part: Part| {
            let (program, mut settings) = read(&definition(part)?)?;
            Some(Self { part, program: program?, state: settings.variables.remove("POMONA_STATE") })
        };
        Part::ALL.into_iter().filter_map(installed).collect()
    }

    pub(crate) fn has_state(&self, state: &Path) -> bool {
        self.state.as_deref() == Some(&absolute(state).to_string_lossy())
    }
}

/// Asks for sudo's password now, so that a refusal comes before any change.
pub(crate) fn authorize() -> anyhow::Result<()> {
    run(&owned(&["true"]), false).context(
        "managing the service needs sudo, so nothing was changed: run this in a terminal (`ssh -t`), as an administrator",
    )
}

/// Stops a service, and keeps the system from restarting it until [`start`] or a reboot.
pub(crate) fn stop(part: Part) -> anyhow::Result<()> {
    if is_macos() {
        // It fails if the service is not loaded.

        run(&owned(&["launchctl", "bootout", &target(part)]), true)
    } else {
        run(&owned(&["systemctl", "stop", &systemd::unit(part)]), false)
    }
}

pub(crate) fn start(part: Part) -> anyhow::Result<()> {
    if is_macos() {
        stop(part)?;
        let plist = path(part).to_string_lossy().into_owned();
        return load(&owned(&["launchctl", "bootstrap", "system", &plist]), false);
    }
    let unit = systemd::unit(part);
    // systemd refuses to start a unit that has just failed several times.
    run(&owned(&["systemctl", "reset-failed", &unit]), true)?;
    run(&owned(&["systemctl", "restart", &unit]), false)
}

/// What a user types to start a service whose process has ended.
pub(crate) fn start_command(part: Part) -> String {
    if is_macos() {
        format!("sudo launchctl kickstart {}", target(part))
    } else {
        format!("sudo systemctl start {}", systemd::unit(part))
    }
}

pub(crate) fn remove(part: Part) -> anyhow::Result<()> {
    if is_macos() {
        stop(part)?
    } else {
        run(&owned(&["systemctl", "disable", "--now", &systemd::unit(part)]), true)?
    }
    run(&owned(&["rm", "-f", &path(part).to_string_lossy()]), false)?;
    tables::inform(&format!("The service `pomona {part}` is uninstalled."));
    Ok(())
}

fn owned(words: &[&str]) -> Vec<String> {
    words.iter().map(|word| (*word).to_owned()).collect()
}

fn target(part: Part) -> String {
    format!("system/dev.pomona.{part}")
}

pub(super) fn path(part: Part) -> PathBuf {
    if is_macos() { launchd::path(part) } else { systemd::path(part) }
}

fn definition(part: Part) -> Option<Vec<u8>> {
    let content = std::fs::read(path(part)).ok();
    if is_macos() || content.is_some() {
        return content;
    }
    // systemd also reads units from other folders.
    let root = root::of_test().map(|root| format!("--root={}", root.display()));
    let shown = Command::new("systemctl").arg("cat").arg(systemd::unit(part)).args(root).output().ok()?;
    Some(shown.stdout)
}

/// The program and the settings in a service's file. A unit that was edited by hand may have settings alone.
pub(super) fn read(content: &[u8]) -> Option<(Option<PathBuf>, Settings)> {
    if is_macos() {
        return launchd::read(content).map(|(program, settings)| (Some(program), settings));
    }
    let unit = str::from_utf8(content).ok()?;
    Some((program_in_unit(unit), systemd::settings(unit)))
}

fn program_in_unit(content: &str) -> Option<PathBuf> {
    let line = content.lines().find_map(|line| line.strip_prefix("ExecStart=\""))?;
    let (mut letters, mut word) = (line.chars(), String::new());
    loop {
        match letters.next()? {
            '"' => return Some(word.into()),
            '\\' | '%' | '$' => word.push(letters.next()?),
            letter => word.push(letter),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::service::samples::awkward;

    #[test]
    fn the_program_is_read_back_from_both_kinds_of_file() {
        let mut service = awkward();
        service.program = "/opt/a & <b> \"c\" \\ 100% $HOME &lt;/pomona".into();
        let plist = launchd::installation(&service).content;
        let unit = systemd::installation(&service).content;
        assert_eq!(launchd::read(plist.as_bytes()).unwrap().0, service.program);
        assert_eq!(program_in_unit(&unit).as_ref(), Some(&service.program));
        assert_eq!(program_in_unit("ExecStart=\"/cut"), None);
    }
}
