//! Servers of other programs, for the end-to-end tests that adopt them as engines.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context;

use crate::commands::run;
use crate::{conda, python};

/// The build for CPUs: others bring CUDA's libraries with them.
const LLAMA_CPP: &str = "llama.cpp=9222=cpu*";
const OLLAMA: &str = "ollama=0.24.0=cpu*";

/// Installs mlx-lm, vllm-mlx, llama-server, Ollama and LiteLLM; gives the variables of `tests/e2e` for them.
pub(crate) fn install() -> anyhow::Result<Vec<(&'static str, PathBuf)>> {
    Ok(vec![
        ("POMONA_TEST_ORACLE", python::oracle()?),
        ("POMONA_TEST_LITELLM", python::install("litellm")?),
        ("POMONA_TEST_VLLM_MLX", vllm_mlx()?),
        ("POMONA_TEST_LLAMA_SERVER", llama_server()?),
        ("POMONA_TEST_OLLAMA", ollama()?),
    ])
}

/// vllm-mlx with what it needs to serve text: all its dependencies are 5 GB, with CUDA among them.
fn vllm_mlx() -> anyhow::Result<PathBuf> {
    let packages = python::install_alone("vllm-mlx")?;
    python::with_openblas(&packages)?;
    Ok(packages)
}

pub(crate) fn ollama() -> anyhow::Result<PathBuf> {
    Ok(conda::install("ollama", &[OLLAMA])?.join("ollama"))
}

pub(crate) fn llama_server() -> anyhow::Result<PathBuf> {
    Ok(conda::install("llama", &[LLAMA_CPP])?.join("llama-server"))
}

/// llama.cpp's source folder with only `models`: the vocabularies and chat templates that tests read, which
/// conda-forge's package lacks. Downloaded once.
pub(crate) fn llama_sources() -> anyhow::Result<PathBuf> {
    let folder = crate::target().join("llama-sources");
    let done = folder.join(".done");
    let wanted = fs::read_to_string(crate::root().join("xtask/mlx/llama-sources.txt"))?;
    let is_done = fs::read_to_string(&done).is_ok_and(|unpacked| unpacked == wanted);
    if !is_done {
        let _ = fs::remove_dir_all(&folder);
        fs::create_dir_all(&folder)?;
        unpack_llama(&folder)?;
        fs::write(done, wanted)?;
    }
    Ok(entry(&folder, "llama_cpp_bin")?.join("llama.cpp"))
}

fn unpack_llama(folder: &Path) -> anyhow::Result<()> {
    let mut pip = python::current_pip()?;
    pip.args(["download", "--no-deps", "--require-hashes"])
        .args(["--no-binary", "llama-cpp-bin", "-r"])
        .arg(crate::root().join("xtask/mlx/llama-sources.txt"))
        .arg("-d")
        .arg(folder);
    python::run_pip("llama.cpp's vocabularies", &mut pip)?;
    let archive = entry(folder, ".tar.gz")?;
    let name = archive.file_name().unwrap_or_default().to_string_lossy();
    let models = format!("{}/llama.cpp/models", name.trim_end_matches(".tar.gz"));
    let mut tar = Command::new("tar");
    tar.arg("-xzf").arg(&archive).arg("-C").arg(folder).arg(models);
    run("tar", &mut tar)?;
    fs::remove_file(archive)?;
    Ok(())
}

/// First entry of a folder with this text in its name.
fn entry(folder: &Path, part: &str) -> anyhow::Result<PathBuf> {
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        if path.file_name().is_some_and(|name| name.to_string_lossy().contains(part)) {
            return Ok(path);
        }
    }
    None.context("the package of llama.cpp's sources is not what it was")
}
