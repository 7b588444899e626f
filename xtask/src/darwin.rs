//! macOS on Apple silicon as a target of other machines: `cargo xtask check-darwin`, and the cross build.

pub(crate) mod sdk;

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context;

use crate::commands::{CI, RELEASE, cargo, cargo_all, output, run, rustup_add, write_if_changed};
use crate::lint_level::LintLevel;
use crate::mlx::c_layer::{self, Toolchain};
use crate::mlx::config::{self, Link, MAC_TARGET};
use crate::mlx::platform::{METAL_BUILDS, MIN_MACOS};
use crate::mlx::wheels::LIBRARIES;
use crate::report::{Report, in_ci};
use crate::{mlx, python};

/// Type-checks and lints every crate and its tests. Code for Linux alone is included by `cfg(clippy)`.
pub(crate) fn check(level: LintLevel, report: &mut Report) -> anyhow::Result<()> {
    if let Err(error) = ensure_target() {
        if in_ci() {
            return Err(error);
        }
        report.skip("lints of code for macOS", &error.to_string());
    }
    report.step("clippy", || {
        let mut clippy = checker("clippy")?;
        run("clippy", clippy.args(["--all-targets", "--"]).args(level.flags()))
    })
}

/// A cargo command that checks the workspace for macOS, or for this machine if Rust lacks that target.
pub(crate) fn checker(subcommand: &str) -> anyhow::Result<Command> {
    let mut command = cargo_all(subcommand, CI);
    command.arg("--quiet");
    if !cfg!(target_os = "macos") && has_target()? {
        compile_c_with(&zig()?, command.args(["--target", MAC_TARGET]))?;
    }
    Ok(command)
}

fn has_target() -> anyhow::Result<bool> {
    Ok(rustc_path(&["target-libdir", "--target", MAC_TARGET])?.exists())
}

/// Builds the programs for Macs on Linux, after `mlx::ensure`, and returns their folder.
pub(crate) fn cross_build(run_path: &str) -> anyhow::Result<PathBuf> {
    let (zig, wheels) = (zig()?, METAL_BUILDS[0].wheels);
    let libraries = wheels.install()?.join(LIBRARIES);
    let archive = c_layer::compile(&Toolchain::zig_for_macos(&zig), &mlx::mlx_sys_folder()?, wheels)?;
    let link = Link { search: vec![archive, libraries], bindings: None, run_path: run_path.into() };
    let (settings, stubs) = (mlx::folder().join("cross.toml"), mlx::folder().join("sdk"));
    write_if_changed(&settings, &config::cross(&link))?;
    sdk::write(&stubs, &zig)?;

    let mut command = cargo();
    command.args(["build", "--profile", RELEASE, "--locked", "--target", MAC_TARGET]);
    command.args(["-p", "pomona", "-p", "pomona-engine", "--config"]).arg(settings);
    command
        .env("SDKROOT", stubs)
        .env("MACOSX_DEPLOYMENT_TARGET", MIN_MACOS.to_string())
        .env("CFLAGS_aarch64_apple_darwin", "-O2 -g0");
    compile_c_with(&zig, &mut command)?;
    run("the build for macOS", &mut command).context(
        "no programs for macOS (a system's symbol that is undefined belongs into its list in xtask/darwin)",
    )?;
    Ok(crate::target().join(MAC_TARGET).join(RELEASE))
}

/// Installs Rust's standard library for the target.
pub(crate) fn ensure_target() -> anyhow::Result<()> {
    if has_target()? {
        return Ok(());
    }
    rustup_add("target", MAC_TARGET).with_context(|| {
        format!("Rust lacks its library for Macs: with a network, run rustup target add {MAC_TARGET}")
    })
}

/// An LLVM tool that comes with rustc, such as `rust-lld`.
pub(crate) fn rust_tool(name: &str) -> anyhow::Result<Command> {
    let mut tool = Command::new(rustc_path(&["target-libdir"])?.with_file_name("bin").join(name));
    // Not every tool finds rustc's LLVM library by itself.
    let libraries = rustc_path(&["sysroot"])?.join("lib");
    tool.env("LD_LIBRARY_PATH", &libraries).env("DYLD_FALLBACK_LIBRARY_PATH", libraries);
    Ok(tool)
}

fn rustc_path(query: &[&str]) -> anyhow::Result<PathBuf> {
    Ok(output("rustc", Command::new("rustc").arg("--print").args(query))?.trim().into())
}

fn zig() -> anyhow::Result<PathBuf> {
    Ok(python::install("zig")?.join("ziglang/zig"))
}

/// Lets build scripts compile C with zig, behind a wrapper that drops what zig does not know.
fn compile_c_with(zig: &Path, cargo: &mut Command) -> anyhow::Result<()> {
    let wrapper = crate::target().join("py/zig-cc-darwin");
    let script = format!(
        r#"#!/usr/bin/env bash
# Made by `cargo xtask`: zig as a C compiler for macOS.
arguments=()
while [ $# -gt 0 ]; do
  case "$1" in
    -arch|-isysroot) shift ;;
    --target=*|-mmacosx-version-min=*) ;;
    *) arguments+=("$1") ;;
  esac
  shift
done
exec "{}" cc -target aarch64-macos.{MIN_MACOS} "${{arguments[@]}}"
"#,
        zig.display()
    );
    write_if_changed(&wrapper, &script)?;
    fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755))?;
    cargo
        .env("CC_aarch64_apple_darwin", wrapper)
        .env("AR_aarch64_apple_darwin", "ar")
        .env("CRATE_CC_NO_DEFAULTS", "1");
    Ok(())
}
