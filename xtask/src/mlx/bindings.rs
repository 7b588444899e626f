//! Generates the `bindings.rs` of mlx-sys with its own bindgen settings, in a throwaway Cargo project: as a dependency
//! of xtask, bindgen would delay every first command.

use std::ffi::c_char;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, ensure};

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

/// Type of `mlx_pad`'s mode as bindgen declares it, and as mlx-rs 0.33.0 passes it.
const PAD_MODE: (&str, &str) = ("*const ::std::os::raw::c_char", "*const i8");

/// Returns the folder of `bindings.rs`.
pub(super) fn generate(mlx_sys: &Path, platform: Platform) -> anyhow::Result<PathBuf> {
    let lockfile = fs::read_to_string(crate::root().join("Cargo.lock"))?;
    let manifest = manifest(&lockfile)?;
    let (header, sources) = (code_of(COMPAT_HEADER), mlx_sys.to_string_lossy());
    let mut inputs: Vec<&str> = vec![PROGRAM, &manifest, &header, &sources];
    let is_char_unsigned = c_char::MIN == 0;
    if is_char_unsigned {
        inputs.push(PAD_MODE.1);
    }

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

        if is_char_unsigned {
            let file = folder.join("bindings.rs");
            fs::write(&file, with_signed_pad_mode(&fs::read_to_string(&file)?)?)?;
        }
        Ok(fs::remove_dir_all(project)?)
    })
}

/// Lets mlx-rs compile where `c_char` is `u8`, as on Linux for Arm. This can go once its `PadMode` gives a `c_char`.
fn with_signed_pad_mode(bindings: &str) -> anyhow::Result<String> {
    // Without rustfmt, bindgen puts a space between all tokens.
    let start = ["fn mlx_pad(", "fn mlx_pad ("].into_iter().find_map(|opening| bindings.find(opening));
    let (before, rest) = bindings.split_at(start.context("the bindings lack mlx_pad")?);
    let (parameters, after) = rest.split_at(rest.find(')').context("mlx_pad's parameters do not end")?);

    let parameters = parameters.replace(" :: ", "::").replace("* const::", "*const ::");
    ensure!(parameters.matches(PAD_MODE.0).count() == 1, "mlx_pad does not take exactly one string");
    Ok([before, &parameters.replace(PAD_MODE.0, PAD_MODE.1), after].concat())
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_mode_of_mlx_pad_becomes_signed() {
        let bindings = |mode: &str| {
            let string = PAD_MODE.0;
            format!("fn mlx_pad_symmetric(mode: {string});\nfn mlx_pad(mode: {mode});\nfn z(s: {string});")
        };
        assert_eq!(with_signed_pad_mode(&bindings(PAD_MODE.0)).unwrap(), bindings("*const i8"));
        assert!(with_signed_pad_mode(&bindings("u32")).is_err());
    }

    #[test]
    fn unformatted_bindings_are_mended_too() {
        let mended = with_signed_pad_mode("fn mlx_pad (mode : * const :: std :: os :: raw :: c_char ,) ;");
        assert_eq!(mended.unwrap(), "fn mlx_pad (mode : *const i8 ,) ;");
    }
}
