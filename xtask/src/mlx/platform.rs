//! Selects the build of MLX that fits a machine.

use std::env::consts::{ARCH, OS};
use std::fmt;
use std::process::Command;

use anyhow::{Context, bail, ensure};

use super::wheels::Wheels;
use crate::commands::output;

/// A version of macOS: major and minor.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct MacOs(pub(crate) u32, pub(crate) u32);

impl MacOs {
    fn parse(text: &str) -> Option<Self> {
        let mut numbers = text.trim().split('.').map(|number| number.parse().ok());
        Some(Self(numbers.next()??, numbers.next().unwrap_or(Some(0))?))
    }
}

impl fmt::Display for MacOs {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}.{}", self.0, self.1)
    }
}

/// One of Apple's builds of MLX for Metal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct MetalBuild {
    pub(crate) min_macos: MacOs,
    pub(crate) wheels: Wheels,
}

/// Oldest first. Only the second has the kernels of M5; its wheel is tagged 26.0, but its library needs 26.2.
pub(crate) const METAL_BUILDS: [MetalBuild; 2] = [
    MetalBuild { min_macos: MacOs(14, 0), wheels: Wheels::for_platform("metal-14", "macosx_14_0_arm64") },
    MetalBuild { min_macos: MacOs(26, 2), wheels: Wheels::for_platform("metal-26", "macosx_26_0_arm64") },
];

/// The deployment target of the programs.
pub(crate) const MIN_MACOS: MacOs = METAL_BUILDS[0].min_macos;

/// MLX for the CPU, and libclang for its bindings.
pub(crate) const LINUX_WHEELS: Wheels = Wheels::native("requirements");

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Platform {
    Linux,
    Mac(MetalBuild),
}

impl Platform {
    pub(super) fn detect() -> anyhow::Result<Self> {
        let version = match OS {
            "macos" => {
                let mut sw_vers = Command::new("/usr/bin/sw_vers");
                // In compatibility mode macOS reports itself as 10.16 or 16.0.
                output("sw_vers", sw_vers.arg("-productVersion").env("SYSTEM_VERSION_COMPAT", "0"))?
            }
            _ => String::new(),
        };
        Self::select(OS, ARCH, &version)
    }

    fn select(os: &str, arch: &str, macos_version: &str) -> anyhow::Result<Self> {
        if matches!((os, arch), ("linux", "x86_64" | "aarch64")) {
            return Ok(Self::Linux);
        }
        ensure!(
            os == "macos",
            "MLX has no library for {os} on {arch}: use a Mac with Apple silicon, or Linux on x86-64 or Arm"
        );
        // A toolchain for Intel under Rosetta looks the same.
        ensure!(
            arch == "aarch64",
            "MLX does not run on Intel Macs: use one with Apple silicon, and there its own Rust \
             (rustup default stable-aarch64-apple-darwin)"
        );
        let version = MacOs::parse(macos_version)
            .with_context(|| format!("sw_vers printed {macos_version:?}, which is no version of macOS"))?;
        match METAL_BUILDS.into_iter().rfind(|build| build.min_macos <= version) {
            Some(build) => Ok(Self::Mac(build)),
            None => bail!(
                "MLX needs macOS {MIN_MACOS} or later and this Mac has {version}: update it with Software Update"
            ),
        }
    }

    pub(super) fn wheels(self) -> Wheels {
        match self {
            Self::Linux => LINUX_WHEELS,
            Self::Mac(build) => build.wheels,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn refusal(os: &str, arch: &str, version: &str) -> String {
        format!("{:#}", Platform::select(os, arch, version).unwrap_err())
    }

    #[test]
    fn a_mac_gets_the_newest_build_that_its_macos_loads() {
        for (version, expected) in [
            ("14", MacOs(14, 0)),
            ("14.0\n", MacOs(14, 0)),
            ("15.7.2", MacOs(14, 0)),
            ("26.0", MacOs(14, 0)),
            ("26.1.9", MacOs(14, 0)),
            ("26.2", MacOs(26, 2)),
            ("26.10", MacOs(26, 2)),
            ("27.0", MacOs(26, 2)),
        ] {
            let platform = Platform::select("macos", "aarch64", version).unwrap();
            assert_matches!(platform, Platform::Mac(build) if build.min_macos == expected,
                "{version}: {platform:?}"
            );
        }
    }

    #[test]
    fn linux_gets_the_build_for_the_cpu() {
        for arch in ["x86_64", "aarch64"] {
            assert_eq!(Platform::select("linux", arch, "").unwrap(), Platform::Linux);
        }
    }

    #[test]
    fn unsupported_machines_are_refused_with_a_remedy() {
        assert!(refusal("macos", "x86_64", "15.5").contains("Intel Macs: use one with Apple silicon"));
        assert!(refusal("macos", "aarch64", "13.7.1").contains("has 13.7: update it"));
        assert!(refusal("macos", "aarch64", "").contains("no version of macOS"));
        assert!(refusal("linux", "riscv64", "").contains("Linux on x86-64 or Arm"));
        assert!(refusal("freebsd", "aarch64", "").contains("no library for freebsd"));
    }
}
