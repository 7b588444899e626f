//! Decides whether Rust's lints fail a run. Each release of Rust adds lints, so unchanged code would otherwise fail
//! on a newer toolchain. A `rust-toolchain.toml` would avoid that too, but breaks machines where rustup cannot download.

use std::process::Command;

use crate::commands::output;
use crate::report::{Report, in_ci};

/// The workspace's `rust-version`, which the workflows install.
const PROJECT_RUST: &str = env!("CARGO_PKG_RUST_VERSION");

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LintLevel {
    Error,
    Warning,
}

impl LintLevel {
    /// The level for this machine. The report says when lints are only warnings.
    pub(crate) fn detect(report: &mut Report) -> anyhow::Result<Self> {
        let version = output("rustc", Command::new("rustc").arg("--version"))?;
        let level = Self::decide(in_ci(), &version, PROJECT_RUST);
        if level == Self::Warning {
            let why = format!("they need Rust {PROJECT_RUST}, as in CI, and this is {}", version.trim());
            report.skip("lints as errors", &why);
        }
        Ok(level)
    }

    /// `rustc_version` is the output of `rustc --version`.
    fn decide(in_ci: bool, rustc_version: &str, project_rust: &str) -> Self {
        let release = rustc_version.split_whitespace().nth(1).unwrap_or_default();
        // Betas and nightlies, such as `1.95.0-nightly`, have other lints than the release.
        let is_stable = !release.contains('-');
        let is_project_rust = release == project_rust || release.starts_with(&format!("{project_rust}."));
        if in_ci || (is_stable && is_project_rust) { Self::Error } else { Self::Warning }
    }

    /// Flags for clippy and rustdoc.
    pub(crate) fn flags(self) -> [&'static str; 2] {
        match self {
            Self::Error => ["-D", "warnings"],
            // Some lints are errors by default, such as clippy's group `correctness`.
            Self::Warning => ["--cap-lints", "warn"],
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lints_are_errors_only_in_ci_and_with_the_projects_rust() {
        for (version, outside_ci) in [
            ("rustc 1.95.0 (59807616e 2026-04-14)\n", LintLevel::Error),
            ("rustc 1.95.1 (0a1b2c3d4 2026-05-01) (Homebrew)", LintLevel::Error),
            ("rustc 1.98.0 (0a1b2c3d4 2026-08-20)", LintLevel::Warning),
            ("rustc 1.950.0", LintLevel::Warning),
            ("rustc 1.95.0-nightly (0a1b2c3d4 2026-02-01)", LintLevel::Warning),
            ("", LintLevel::Warning),
        ] {
            assert_eq!(LintLevel::decide(false, version, "1.95"), outside_ci, "{version}");
            assert_eq!(LintLevel::decide(true, version, "1.95"), LintLevel::Error, "{version}");
        }
    }

    #[test]
    fn workflows_install_the_projects_rust() {
        let action = include_str!("../../.github/actions/toolchain/action.yml");
        assert!(action.contains(&format!("default: \"{PROJECT_RUST}\"\n")), "{action}");
        for command in ["rustup toolchain install \"$RUST\" ", "rustup default \"$RUST\"\n"] {
            assert!(action.contains(command), "{action}");
        }
    }

    /// A denied lint of rustc would fail a plain build, which no flag of `xtask` reaches.
    #[test]
    fn manifest_denies_no_lint_of_rustc() {
        let (_, rest) = include_str!("../../Cargo.toml").split_once("[workspace.lints.rust]").unwrap();
        let (lints, _) = rest.split_once("\n[").unwrap();
        assert!(!lints.contains("\"deny\"") && !lints.contains("\"forbid\""), "{lints}");
    }
}
