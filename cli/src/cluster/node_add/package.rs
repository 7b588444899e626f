//! Finds or makes the archive for another machine.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, bail, ensure};
use tempfile::TempDir;

use super::checks::{MacOs, OLDEST_MACOS};
use crate::host::interrupt;
use crate::host::platform::Platform;
use crate::terminal::tables;

const PROGRAMS: &str = "libexec/pomona";
/// The files outside [`PROGRAMS`] that `install.sh` has installed.
const LISTING: &str = "installed.txt";

pub(super) struct Package {
    pub(super) archive: PathBuf,
    pub(super) platform: Platform,
    pub(super) sha256: String,
    pub(super) bytes: u64,
    pub(super) oldest_macos: MacOs,
    /// Holds an archive that was made for this run.
    _folder: Option<TempDir>,
}

impl Package {
    /// The given archive or folder, else the installation of `program`, else a checkout's packages beside it.
    pub(super) fn find(given: Option<&Path>, program: &Path, platform: Platform) -> anyhow::Result<Self> {
        if let Some(path) = given {
            return Self::open(&select(path, platform)?, platform);
        }
        let folder = program.parent().unwrap_or(program);
        if folder.ends_with(PROGRAMS) && platform == Platform::own() {
            tables::inform("Packing this machine's installation.");
            let packed = Self::pack(folder);
            interrupt::check()?;
            return packed.context("cannot pack this installation, so give --package an archive");
        }
        let mut built = folder.ancestors().take(2).map(|folder| folder.join("dist").join(platform.archive()));
        let archive = built.find(|archive| archive.is_file()).with_context(|| {
            format!(
                "this machine has no package for {}: give --package {}, which `cargo xtask dist` makes",
                platform.label(),
                platform.archive()
            )
        })?;
        Self::open(&archive, platform)
    }

    fn open(archive: &Path, platform: Platform) -> anyhow::Result<Self> {
        let sha256 = pomona_store::digest::of_file(archive)?;
        if let Ok(expected) = fs::read_to_string(archive.with_added_extension("sha256")) {
            ensure!(
                expected.starts_with(&sha256),
                "{} does not match its checksum: get both files again",
                archive.display()
            );
        }
        Ok(Self {
            archive: archive.to_owned(),
            platform,
            sha256,
            bytes: fs::metadata(archive)?.len(),
            oldest_macos: OLDEST_MACOS,
            _folder: None,
        })
    }

    /// Rebuilds the package's tree from the installed files.
    fn pack(programs: &Path) -> anyhow::Result<Self> {
        let folder = tempfile::tempdir()?;
        let tree = folder.path().join("pomona");
        for part in ["bin", "libexec", "share"] {
            fs::create_dir_all(tree.join(part))?;
        }
        run(Command::new("cp").arg("-RP").arg(programs).arg(tree.join(PROGRAMS)))?;
        let _ = fs::remove_file(tree.join(PROGRAMS).join(LISTING));
        std::os::unix::fs::symlink("../libexec/pomona/pomona", tree.join("bin/pomona"))?;
        // Homebrew and dpkg write no listing, so their packages go without manual pages.
        let listing = fs::read_to_string(programs.join(LISTING)).unwrap_or_default();
        for file in listing.lines().filter(|file| file.starts_with("share/")) {
            let (from, to) = (programs.join("../..").join(file), tree.join(file));
            if from.is_file() {
                fs::create_dir_all(to.parent().unwrap_or(&tree))?;
                fs::copy(from, to)?;
            }
        }
        let archive = folder.path().join(Platform::own().archive());
        let mut tar = Command::new("tar");
        tar.env("COPYFILE_DISABLE", "1").arg("-czf").arg(&archive);
        run(tar.arg("-C").arg(folder.path()).arg("pomona"))?;
        let package = Self::open(&archive, Platform::own())?;
        Ok(Self {
            oldest_macos: mlx_build(programs).unwrap_or(OLDEST_MACOS),
            _folder: Some(folder),
            ..package
        })
    }
}

/// The archive for a platform. One whose name tells no platform is tried on the machine.
fn select(path: &Path, platform: Platform) -> anyhow::Result<PathBuf> {
    let (wanted, label) = (platform.archive(), platform.label());
    if path.is_dir() {
        ensure!(
            path.join(wanted).is_file(),
            "the machine runs {label}, and {} has no {wanted}: give --package the folder that has it",
            path.display()
        );
        return Ok(path.join(wanted));
    }
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let is_named = |other: &Platform| name.contains(other.archive().trim_end_matches(".tar.gz"));
    match Platform::ALL.into_iter().find(is_named) {
        Some(other) if other != platform => bail!(
            "the machine runs {label}, and this package is for {}: give --package {wanted}",
            other.label()
        ),
        _ if !name.ends_with("gz") => bail!("{name} is not an archive of Pomona: give --package {wanted}"),
        _ => Ok(path.to_owned()),
    }
}

/// The macOS that the one build of MLX in an installation needs.
fn mlx_build(programs: &Path) -> Option<MacOs> {
    let build = fs::read_link(programs.join("mlx")).ok()?;
    MacOs::parse(build.to_str()?.strip_prefix("mlx-")?)
}

fn run(command: &mut Command) -> anyhow::Result<()> {
    let output = command.output()?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{}", errors.lines().next().unwrap_or("it was stopped"));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(path: &Path, text: &str) {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    #[test]
    fn an_installation_is_packed_without_its_neighbours() {
        let prefix = tempfile::tempdir().unwrap();
        let programs = prefix.path().join(PROGRAMS);
        write(&programs.join("pomona"), "");
        write(&programs.join("mlx-26.2/libmlx.dylib"), "");
        std::os::unix::fs::symlink("mlx-26.2", programs.join("mlx")).unwrap();
        write(&programs.join(LISTING), "bin/pomona\nshare/man/pomona.1\nshare/deleted\n");
        write(&prefix.path().join("share/man/pomona.1"), "");
        write(&prefix.path().join("share/man/other.1"), "");

        let package = Package::find(None, &programs.join("pomona"), Platform::own()).unwrap();

        let listed = Command::new("tar").arg("-tzf").arg(&package.archive).output();
        let listed = String::from_utf8(listed.unwrap().stdout).unwrap();
        let mut files: Vec<_> = listed.lines().filter(|line| !line.ends_with('/')).collect();
        files.sort_unstable();
        assert_eq!(
            files,
            [
                "pomona/bin/pomona",
                "pomona/libexec/pomona/mlx",
                "pomona/libexec/pomona/mlx-26.2/libmlx.dylib",
                "pomona/libexec/pomona/pomona",
                "pomona/share/man/pomona.1",
            ]
        );
        assert_eq!(package.oldest_macos.to_string(), "26.2");
    }

    #[test]
    fn a_package_must_fit_the_platform_and_its_checksum() {
        let target = tempfile::tempdir().unwrap();
        let (program, dist) = (target.path().join("release/pomona"), target.path().join("dist"));
        let archive = dist.join(Platform::Mac.archive());
        write(&archive, "archive");
        let find = |given: Option<&Path>, platform: Platform| {
            let found = Package::find(given, &program, platform);
            found.map(|package| package.archive).map_err(|error| error.to_string())
        };
        for given in [None, Some(dist.as_path()), Some(archive.as_path())] {
            assert_eq!(find(given, Platform::Mac).unwrap(), archive);
            let error = find(given, Platform::LinuxArm).unwrap_err();
            assert!(error.contains("pomona-linux-aarch64.tar.gz"), "{error}");
        }
        write(&archive.with_added_extension("sha256"), &"0".repeat(64));
        assert!(find(None, Platform::Mac).unwrap_err().contains("checksum"));
    }
}
