//! Checks and unpacks a package. `install.sh` does that, into a prefix of the update's own.

use std::fs;
use std::io::{Read, Seek};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use pomona_common::ERROR_PREFIX;

use crate::host::installation::Installation;
use crate::host::platform::Platform;
use crate::host::settings::absolute;
use crate::host::wait::wait_until;
use crate::lifecycle::update::decide;
use crate::lifecycle::update::saved_state::{is_same_file, require_space};

const INSTALL_SCRIPT: &str = include_str!("../../../../install.sh");
/// Staging may include a download.
pub(super) const STAGE_TIMEOUT: Duration = Duration::from_mins(30);
const QUERY_TIMEOUT: Duration = Duration::from_mins(1);
/// The archive's copy and its unpacked files, in sizes of the archive.
const SPACE_FACTOR: u64 = 5;
const OUTPUT_BYTES: u64 = 4096;

/// Installs the package as [`Installation::staged`], after checking its sum, its platform, and that its programs run.
pub(super) fn stage(package: &Path, installation: &Installation) -> anyhow::Result<()> {
    let from = if package.to_string_lossy().contains("://") {
        package.to_owned()
    } else {
        local_folder(&absolute(package), &installation.work())?
    };
    let mut script = Command::new("sh");
    script.args(["-c", INSTALL_SCRIPT, "install.sh", "--from"]).arg(from);
    script.arg("--prefix").arg(installation.staged().prefix);
    output(&mut script, STAGE_TIMEOUT)?;
    Ok(())
}

/// A folder with the archive under the name that `install.sh` expects.
fn local_folder(package: &Path, work: &Path) -> anyhow::Result<PathBuf> {
    let own = Platform::own().archive();
    let (shown, name) = (package.display(), package.file_name().unwrap_or_default());
    ensure!(package.exists(), "there is no {shown}: give an archive, or the folder that has it");
    ensure!(
        package.extension().is_none_or(|extension| extension != "deb"),
        "{shown} is for apt, so nothing was changed: give {own}, or install it with `sudo apt install`"
    );
    let archive = if package.is_dir() { package.join(own) } else { package.to_owned() };
    ensure!(
        archive.is_file() && !decide::is_for_another_platform(&name.to_string_lossy(), own),
        "{shown} is for another platform, or no package, so nothing was changed: this machine needs {own}"
    );
    let sum = archive.with_added_extension("sha256");
    ensure!(
        sum.is_file(),
        "{} is missing, so nothing was changed: copy it along with the archive",
        sum.display()
    );
    require_space(work, fs::metadata(&archive)?.len().saturating_mul(SPACE_FACTOR))?;
    if let Some(folder) = archive.parent().filter(|_| archive.ends_with(own)) {
        return Ok(folder.to_owned());
    }
    let link = work.join(own);
    symlink(sum, link.with_added_extension("sha256"))?;
    symlink(archive, link)?;
    Ok(work.to_owned())
}

pub(super) fn has_same_programs(one: &Installation, other: &Installation) -> bool {
    let (one, other) = (one.programs(), other.programs());
    let is_same = |name: &str| is_same_file(&one.join(name), &other.join(name));
    // After an update of macOS the same archive may have a better build of MLX.
    let mlx = |programs: &Path| fs::read_link(programs.join("mlx")).ok();
    is_same("pomona") && is_same("pomona-engine") && mlx(&one) == mlx(&other)
}

/// As `pomona --version` prints it.
pub(super) fn version(installation: &Installation) -> String {
    let printed = output(Command::new(installation.pomona()).arg("--version"), QUERY_TIMEOUT);
    printed.unwrap_or_else(|_| "an unknown version".to_owned())
}

/// The newest version of stored state that an installation reads.
pub(super) fn stored_version(installation: &Installation) -> Option<u8> {
    let mut query = Command::new(installation.pomona());
    let printed = output(query.args(["update", "--stored-version"]), QUERY_TIMEOUT).ok();
    printed?.parse().ok()
}

/// Returns what a command prints, or fails with its errors.
pub(super) fn output(command: &mut Command, within: Duration) -> anyhow::Result<String> {
    let (out, errors) = (tempfile::tempfile()?, tempfile::tempfile()?);
    command.stdin(Stdio::null()).stdout(out.try_clone()?).stderr(errors.try_clone()?);
    let mut child = command.spawn().context("cannot start a check of the package")?;
    if !wait_until(within, || !matches!(child.try_wait(), Ok(None))) {
        child.kill()?;
        child.wait()?;
        bail!("a check of the package has not ended within {within:?}, so nothing was changed: try again");
    }
    let is_success = child.wait()?.success();
    let (mut file, mut bytes) = (if is_success { out } else { errors }, Vec::new());
    file.rewind()?;
    file.take(OUTPUT_BYTES).read_to_end(&mut bytes)?;
    let text = String::from_utf8_lossy(&bytes);
    ensure!(is_success, "{}", text.trim().trim_start_matches(ERROR_PREFIX));
    Ok(text.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_debian_package_is_left_to_apt() {
        let folder = tempfile::tempdir().unwrap();
        let package = folder.path().join("pomona_0.3.0_amd64.deb");
        fs::write(&package, "").unwrap();
        let error = local_folder(&package, folder.path()).unwrap_err();
        assert!(error.to_string().contains("apt install"), "{error}");
    }
}
