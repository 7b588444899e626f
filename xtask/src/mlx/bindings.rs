//! Generates the `bindings.rs` of mlx-sys with its own bindgen settings, in a throwaway Cargo project: as a dependency
//! of xtask, bindgen would delay every first command.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context;

use super::c_layer::{COMPAT_HEADER, NATIVE_COMPILER};
use super::cache::{cached, code_of};
use super::platform::{LINUX_WHEELS, Platform};
use crate::commands::{cargo, output, run};

/// Takes the folder of mlx-c, the file to write, and arguments of clang.
const PROGRAM: &str = r##"
#[allow(dead_code)]
mod bindgen_config;

fn main() {
    let mut arguments = std::env::args().skip(1);
    let root = std::path::PathBuf::from(arguments.next().unwrap());
    let out = arguments.next().unwrap();
    let headers = bindgen_config::discover_headers(&root).unwrap();
    bindgen_config::builder(&root, &headers)
        .clang_args(arguments)
        .blocklist_type("float16_t")
        .raw_line("#[repr(transparent)] #[derive(Debug, Default, Copy, Clone, PartialEq)] pub struct float16_t(pub u16);")
        .generate()
        .unwrap()
        .write_to_file(out)
        .unwrap();
}
"##;

/// Returns the folder of `bindings.rs`.
pub(super) fn generate(mlx_sys: &Path, platform: Platform) -> anyhow::Result<PathBuf> {
    let lockfile = fs::read_to_string(crate::root().join("Cargo.lock"))?;
    let manifest = manifest(&lockfile)?;
    let inputs: [&str; 4] = [PROGRAM, &manifest, &code_of(COMPAT_HEADER), &mlx_sys.to_string_lossy()];
    cached(&super::folder(), "bindings", &inputs, |folder| {
        let project = folder.join("bindgen");
        fs::create_dir_all(project.join("src"))?;
        fs::write(project.join("Cargo.toml"), &manifest)?;
        fs::write(project.join("Cargo.lock"), &lockfile)?;
        fs::write(project.join("compat.h"), COMPAT_HEADER)?;
        fs::write(project.join("src/main.rs"), PROGRAM)?;
        fs::copy(mlx_sys.join("src/bindgen_config.rs"), project.join("src/bindgen_config.rs"))?;
        let mut command = cargo();
        command
            .args(["run", "--quiet", "--manifest-path"])
            .arg(project.join("Cargo.toml"))
            .env("CARGO_TARGET_DIR", project.join("target"))
            .env_remove("RUSTFLAGS")
            .arg("--")
            .args([mlx_sys.join("src/mlx-c"), folder.join("bindings.rs")])
            .arg(format!("-include{}", project.join("compat.h").display()));
        // The Command Line Tools have a libclang with its headers; the wheel's lacks them.
        if platform == Platform::Linux {
            let headers = output("g++", Command::new(NATIVE_COMPILER).arg("-print-file-name=include"))?;
            command.args(["-isystem", headers.trim()]);
            command.env("LIBCLANG_PATH", LINUX_WHEELS.folder().join("clang/native"));
        }
        run("bindgen", &mut command)?;
        Ok(fs::remove_dir_all(project)?)
    })
}

/// The project's manifest, with the bindgen that the workspace has downloaded.
fn manifest(lockfile: &str) -> anyhow::Result<String> {
    let version = lockfile
        .split_once("name = \"bindgen\"\nversion = \"")
        .and_then(|(_, rest)| rest.split('"').next())
        .context("bindgen is not in the lockfile")?;
    Ok(format!(
        r#"[package]
name = "mlx-bindgen"
edition = "2024"
[dependencies]
bindgen = {{ version = "={version}", default-features = false, features = ["runtime"] }}
[profile.dev]
debug = false
incremental = false
[workspace]
"#
    ))
}
