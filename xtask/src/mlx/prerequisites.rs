//! What set-up needs from the system. All that is missing is named at once, before anything compiles.

use std::path::Path;
use std::process::Command;

use anyhow::bail;

use super::platform::Platform;
use crate::apt;
use crate::commands::exists;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    Build,
    Packages,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Prerequisite {
    CommandLineTools,
    Compiler,
    OpenBlas,
    Pip,
    Patchelf,
}

#[derive(Debug, PartialEq, Eq)]
enum Remedy {
    /// Debian's packages, which root installs at once.
    Packages(Vec<&'static str>),
    Advice(&'static str),
}

pub(super) fn ensure(platform: Platform, purpose: Purpose) -> anyhow::Result<()> {
    match remedy(platform, purpose, is_present) {
        None => Ok(()),
        Some(Remedy::Packages(packages)) => apt::install(&packages),
        Some(Remedy::Advice(advice)) => bail!(advice),
    }
}

fn remedy(platform: Platform, purpose: Purpose, has: impl Fn(Prerequisite) -> bool) -> Option<Remedy> {
    if let Platform::Mac(_) = platform {
        // Without the tools, `c++` and `python3` are stubs that open a dialog.
        let advice = if !has(Prerequisite::CommandLineTools) {
            "Apple's Command Line Tools are missing, with their C++ compiler and pip: run xcode-select --install"
        } else if !has(Prerequisite::Compiler) {
            "Apple's C++ compiler does not run: run sudo xcodebuild -license if Xcode is installed, \
             else xcode-select --install"
        } else {
            return None;
        };
        return Some(Remedy::Advice(advice));
    }
    let mut needed = vec![
        (Prerequisite::Compiler, "g++"),
        (Prerequisite::OpenBlas, "libopenblas-dev"),
        (Prerequisite::Pip, "python3-pip"),
    ];
    if purpose == Purpose::Packages {
        needed.push((Prerequisite::Patchelf, "patchelf"));
    }
    let missing = needed.into_iter().filter(|(prerequisite, _)| !has(*prerequisite));
    let packages: Vec<&str> = missing.map(|(_, package)| package).collect();
    (!packages.is_empty()).then_some(Remedy::Packages(packages))
}

fn is_present(prerequisite: Prerequisite) -> bool {
    let succeeds = |program: &str, arguments: &[&str]| {
        let result = Command::new(program).args(arguments).output();
        result.is_ok_and(|output| output.status.success())
    };
    match prerequisite {
        Prerequisite::CommandLineTools => succeeds("/usr/bin/xcode-select", &["--print-path"]),
        Prerequisite::Compiler => exists(super::c_layer::NATIVE_COMPILER),
        Prerequisite::OpenBlas => ["x86_64-linux-gnu", "aarch64-linux-gnu"]
            .iter()
            .any(|triple| Path::new("/usr/lib").join(triple).join("libopenblas.so").exists()),
        Prerequisite::Pip => succeeds("python3", &["-m", "pip", "--version"]),
        Prerequisite::Patchelf => exists("patchelf"),
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::mlx::platform::METAL_BUILDS;

    const MAC: Platform = Platform::Mac(METAL_BUILDS[0]);

    #[test]
    fn all_missing_packages_of_linux_are_named_at_once() {
        assert_eq!(
            remedy(Platform::Linux, Purpose::Packages, |it| it == Prerequisite::OpenBlas),
            Some(Remedy::Packages(vec!["g++", "python3-pip", "patchelf"]))
        );
        assert_eq!(remedy(Platform::Linux, Purpose::Build, |it| it != Prerequisite::Patchelf), None);
    }

    #[test]
    fn a_mac_needs_only_what_the_command_line_tools_bring() {
        let has = |it| !matches!(it, Prerequisite::OpenBlas | Prerequisite::Patchelf);
        assert_eq!(remedy(MAC, Purpose::Packages, has), None);
    }

    #[test]
    fn a_mac_without_the_tools_gets_one_command_and_no_dialog() {
        let has = |it| {
            assert_eq!(it, Prerequisite::CommandLineTools, "a stub was started");
            false
        };
        let found = remedy(MAC, Purpose::Build, has);
        assert_matches!(found, Some(Remedy::Advice(text)) if text.ends_with("xcode-select --install"));
    }

    #[test]
    fn unaccepted_xcode_licence_is_reported() {
        let found = remedy(MAC, Purpose::Build, |it| it != Prerequisite::Compiler);
        assert_matches!(found, Some(Remedy::Advice(text)) if text.contains("xcodebuild -license"));
    }
}
