//! Packages from the Python index, as pip is configured here. `--target` keeps out of the
//! system's Python, which Debian does not let pip write to, and needs no venv module.

mod interpreter;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, bail};
pub(crate) use pomona_rig::python;
use pomona_rig::{INTERPRETER_FILE, recorded_interpreter};

/// Installs a requirements file of `xtask/mlx` into a folder below `target/py`, once. Files with hashes hold programs
/// or data: they are installed without dependencies, and by any Python.
pub(crate) fn install(requirements: &str) -> anyhow::Result<PathBuf> {
    pip(requirements, &[])
}

/// The same without dependencies: for packages of which a text server needs only a part.
pub(crate) fn install_alone(requirements: &str) -> anyhow::Result<PathBuf> {
    pip(requirements, &["--no-deps"])
}

/// The same for another machine's version of Python.
pub(crate) fn install_alone_for(requirements: &str, version: &str) -> anyhow::Result<PathBuf> {
    let folder = pip(requirements, &["--no-deps", "--python-version", version])?;
    let _ = fs::remove_file(folder.join(INTERPRETER_FILE));
    Ok(folder)
}

/// As [`install`], for a file with hashes and the wheels of this platform tag.
pub(crate) fn install_for_platform(requirements: &str, platform: &str) -> anyhow::Result<PathBuf> {
    pip(requirements, &["--platform", platform])
}

fn pip(requirements: &str, options: &[&str]) -> anyhow::Result<PathBuf> {
    let file = crate::root().join("xtask/mlx").join(format!("{requirements}.txt"));
    let folder = crate::target().join("py").join(requirements);
    let wanted = fs::read_to_string(&file)?;
    let _lock = crate::commands::lock(&format!("py-{requirements}"))?;
    let is_current = fs::read_to_string(folder.join(".done")).is_ok_and(|installed| installed == wanted);
    if is_current && recorded_interpreter(&folder).is_none_or(|python| python.exists()) {
        return Ok(folder);
    }
    let has_hashes = wanted.contains("--hash=");
    let python = if has_hashes { interpreter::any()? } else { interpreter::supported()? };
    // The installed version stays whole until the new one is.
    let partial = folder.with_added_extension("partial");
    let _ = fs::remove_dir_all(&partial);
    fs::create_dir_all(&partial)?;
    println!("installing {requirements} (Python packages)");
    let mut pip = Command::new(&python);
    pip.args(["-m", "pip", "install", "--no-compile", "--only-binary", ":all:"])
        .args(options)
        .arg("--target")
        .arg(&partial)
        .arg("-r")
        .arg(&file);
    if has_hashes {
        pip.args(["--no-deps", "--require-hashes", "--ignore-requires-python"]);
    }
    run_pip(requirements, &mut pip)?;
    fs::write(partial.join(INTERPRETER_FILE), python.as_os_str().as_encoded_bytes())?;
    fs::write(partial.join(".done"), wanted)?;
    let _ = fs::remove_dir_all(&folder);
    fs::rename(partial, &folder)?;
    Ok(folder)
}

/// A current Python, for scripts that need only its standard library.
pub(crate) fn without_packages() -> anyhow::Result<Command> {
    Ok(Command::new(interpreter::supported()?))
}

/// pip of a current Python, which a source package needs even to be downloaded.
pub(crate) fn current_pip() -> anyhow::Result<Command> {
    let mut pip = Command::new(interpreter::supported()?);
    pip.args(["-m", "pip"]);
    Ok(pip)
}

/// Runs a command of pip, and reports the usual failures in one sentence.
pub(crate) fn run_pip(what: &str, pip: &mut Command) -> anyhow::Result<()> {
    // As variables, which a pip that is too old for an option ignores.
    let output = pip
        .env("PIP_DISABLE_PIP_VERSION_CHECK", "1")
        .env("PIP_ROOT_USER_ACTION", "ignore")
        .env("PIP_REQUIRE_VIRTUALENV", "0")
        .stdout(Stdio::null())
        .output()
        .with_context(interpreter::missing)?;
    if !output.status.success() {
        bail!("{}", explain(what, &String::from_utf8_lossy(&output.stderr)));
    }
    Ok(())
}

/// The message for a failure of pip that printed these errors.
fn explain(what: &str, errors: &str) -> String {
    const NO_NETWORK: [&str; 4] =
        ["NewConnectionError", "NameResolutionError", "ConnectTimeoutError", "ProxyError"];
    const CUT_DOWNLOAD: [&str; 5] = [
        "DO NOT MATCH THE HASHES",
        "IncompleteRead",
        "incomplete-download",
        "ReadTimeoutError",
        "Connection broken",
    ];
    let says = |signs: &[&str]| signs.iter().any(|sign| errors.contains(sign));
    if says(&CUT_DOWNLOAD) {
        format!("the download of {what} was cut or damaged: run the command again")
    } else if says(&NO_NETWORK) {
        format!(
            "cannot reach the Python package index for {what}: connect to the network, or set PIP_INDEX_URL to a mirror"
        )
    } else {
        format!("pip cannot install {what}:\n{}", errors.trim_end())
    }
}

/// mlx-lm with the engine's OpenBLAS: the wheel's reference BLAS is thirty times slower.
pub(crate) fn oracle() -> anyhow::Result<PathBuf> {
    let oracle = install("oracle")?;
    with_openblas(&oracle)?;
    Ok(oracle)
}

/// Lets the MLX of a folder use the system's OpenBLAS; elsewhere than on Linux it has a better one.
pub(crate) fn with_openblas(packages: &Path) -> anyhow::Result<()> {
    if !cfg!(target_os = "linux") {
        return Ok(());
    }
    let system = ["x86_64-linux-gnu", "aarch64-linux-gnu"]
        .iter()
        .map(|triple| Path::new("/usr/lib").join(triple).join("libopenblas.so.0"))
        .find(|path| path.exists())
        .context("OpenBLAS is not installed")?;
    for entry in fs::read_dir(packages.join("mlx_cpu.libs"))? {
        let path = entry?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        if name.starts_with("libblas-") && !path.is_symlink() {
            fs::remove_file(&path)?;
            std::os::unix::fs::symlink(&system, &path)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn network_failures_become_one_line_errors() {
        let offline = "WARNING: Retrying (Retry(total=0)) after connection broken by 'NewConnectionError(': Failed to \
            establish a new connection')': /simple/deno/\nERROR: No matching distribution found for deno==2.9.8\n";
        let cut = "ERROR: THESE PACKAGES DO NOT MATCH THE HASHES FROM THE REQUIREMENTS FILE.\n    Expected sha256 bc\n";
        for (errors, way_out) in [(offline, "connect to the network"), (cut, "run the command again")] {
            let message = explain("deno", errors);
            assert!(message.contains(way_out) && !message.contains('\n'), "{message}");
        }
    }

    #[test]
    fn other_failures_keep_pip_output() {
        let errors = "ERROR: No matching distribution found for deno==2.9.8";
        assert!(explain("deno", errors).ends_with(errors));
    }

    #[test]
    fn packages_run_in_the_python_that_installed_them() {
        let packages = tempfile::tempdir().unwrap();
        assert_eq!(python(packages.path()).get_program(), "python3");
        fs::write(packages.path().join(INTERPRETER_FILE), "/opt/python3.12").unwrap();
        assert_eq!(python(packages.path()).get_program(), "/opt/python3.12");
    }
}
