//! The choice of a Python. Apple's is 3.9, too old for the packages that tests import.

use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, ensure};
use parking_lot::Mutex;

/// Minor versions of Python 3 for which all packages of the usual tests have wheels.
const SUPPORTED: RangeInclusive<u32> = 11..=14;
/// The version that is downloaded where none of these is installed.
const DOWNLOADED: &str = "3.12";
/// Fails without pip.
const PROBE: &str =
    "import pip, platform, sys; print(sys.version_info[1], platform.machine(), sys.executable)";

/// A Python 3 that has pip.
#[derive(Debug)]
struct Interpreter {
    minor: u32,
    machine: String,
    path: PathBuf,
}

impl Interpreter {
    fn probe(program: &str) -> Option<Self> {
        let output = Command::new(program).args(["-c", PROBE]).output().ok()?;
        Self::parse(&String::from_utf8_lossy(&output.stdout))
    }

    fn parse(printed: &str) -> Option<Self> {
        let mut words = printed.trim_end().splitn(3, ' ');
        Some(Self {
            minor: words.next()?.parse().ok()?,
            machine: words.next()?.replace("arm64", "aarch64"),
            path: words.next()?.into(),
        })
    }

    /// One that runs under Rosetta would install wheels for Intel.
    fn is_native(&self, architecture: &str) -> bool {
        self.machine == architecture
    }

    fn is_supported(&self) -> bool {
        SUPPORTED.contains(&self.minor)
    }
}

/// The native Pythons of this machine, the default one first.
fn installed() -> impl Iterator<Item = Interpreter> {
    let versioned = SUPPORTED.map(|minor| format!("python3.{minor}"));
    std::iter::once("python3".to_owned())
        .chain(versioned)
        .chain(["/usr/bin/python3".to_owned()])
        .filter_map(|program| Interpreter::probe(&program))
        .filter(|python| python.is_native(std::env::consts::ARCH))
}

/// A Python of any version, to unpack wheels of programs and data.
pub(super) fn any() -> anyhow::Result<PathBuf> {
    installed().next().map(|python| python.path).with_context(missing)
}

/// A Python of a supported version: an installed one, or else one that uv downloads into `target/py`.
pub(super) fn supported() -> anyhow::Result<PathBuf> {
    // Checks run beside the tests, and both install packages.
    static CHOSEN: Mutex<Option<PathBuf>> = Mutex::new(None);
    let mut chosen = CHOSEN.lock();
    if let Some(path) = &*chosen {
        return Ok(path.clone());
    }
    let found = installed().find(Interpreter::is_supported);
    let path = found.map_or_else(download, |python| Ok(python.path))?;
    Ok(chosen.insert(path).clone())
}

fn download() -> anyhow::Result<PathBuf> {
    let program = super::install("uv")?.join("bin/uv");
    let uv = |arguments: &[&str]| {
        Command::new(&program)
            .args(["--no-config", "--no-cache", "python"])
            .args(arguments)
            .arg(DOWNLOADED)
            .env("UV_PYTHON_INSTALL_DIR", crate::target().join("py/cpython"))
            .output()
            .context("cannot start uv")
    };
    println!("installing Python {DOWNLOADED} into target/py");
    let is_installed = uv(&["install", "--no-bin"])?.status.success();
    let found = uv(&["find", "--managed-python", "--system", "--no-project"])?;
    ensure!(
        is_installed && found.status.success(),
        "cannot download Python {DOWNLOADED}: connect to the network, or install a Python from 3.{} to 3.{} with pip{}",
        SUPPORTED.start(),
        SUPPORTED.end(),
        if cfg!(target_os = "macos") {
            format!(" (brew install python@{DOWNLOADED})")
        } else {
            String::new()
        }
    );
    Ok(String::from_utf8_lossy(&found.stdout).trim_end().into())
}

/// The message for a machine without Python or pip.
pub(super) fn missing() -> String {
    let command = if cfg!(target_os = "macos") {
        "xcode-select --install"
    } else {
        "apt-get install python3 python3-pip"
    };
    format!("python3 with pip is needed: {command}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn apple_python_only_unpacks_and_intel_python_is_skipped() {
        let apple = Interpreter::parse("9 arm64 /Applications/Xcode 26.app/usr/bin/python3\n").unwrap();
        assert!(apple.is_native("aarch64") && !apple.is_supported());
        assert_eq!(apple.path.to_str(), Some("/Applications/Xcode 26.app/usr/bin/python3"));
        let intel = Interpreter::parse("12 x86_64 /usr/local/bin/python3\n").unwrap();
        assert!(intel.is_supported() && !intel.is_native("aarch64"));
    }

    #[test]
    fn interpreter_without_pip_is_skipped() {
        assert!(Interpreter::probe("false").is_none());
        assert!(Interpreter::probe("python3.0-is-not-installed").is_none());
    }
}
