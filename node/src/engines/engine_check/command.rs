//! The engine's one-shot commands, and their failures as one sentence with the way out.

use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use pomona_common::machine::selftest::{
    DISABLE_VARIABLE, EngineSelftest, PROGRESS_VARIABLE, SelftestProgress,
};
use pomona_wire::BUILD;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{ChildStdout, Command};

/// A healthy engine answers `info` sooner, also on a busy machine.
const INFO_TIMEOUT: Duration = Duration::from_mins(1);
/// Exit status of clap for arguments that it does not know.
const EXIT_USAGE: i32 = 2;
/// Characters of the engine's message that are kept.
const MAX_MESSAGE_CHARS: usize = 1000;
/// Messages of glibc's loader and of dyld. The library's name follows each.
const LOADER_MESSAGES: [&str; 4] = [
    "error while loading shared libraries:",
    "symbol lookup error:",
    "Library not loaded:",
    "Symbol not found:",
];

/// Why a command of the engine gave no result.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EngineFault {
    #[error("pomona-engine cannot be run ({0}): install Pomona again")]
    Spawn(String),
    #[error("pomona-engine cannot load a library ({detail}): {}", library_remedy(.detail))]
    Library { detail: String },
    /// The engine's own message.
    #[error("{0}")]
    Failed(String),
    #[error(
        "pomona-engine crashed ({0}): report it, with the file from `pomona selftest --report pomona-report.json`"
    )]
    Crashed(String),
    #[error("pomona-engine gave no result within {0:?}: end other programs that use the GPU, and try again")]
    Timeout(Duration),
    #[error("pomona-engine is of another version and lacks this command: install Pomona again")]
    Unsupported,
    #[error(
        "pomona-engine is of another build than this program ({BUILD}): install Pomona again, or in a checkout run `cargo xtask build`"
    )]
    OtherBuild,
}

impl EngineFault {
    /// Whether a serving engine would fail in the same way.
    pub(super) fn is_fatal(&self) -> bool {
        matches!(self, Self::Spawn(_) | Self::Library { .. } | Self::Failed(_) | Self::OtherBuild)
    }

    /// Reads the messages of the system's loader, which fails before the engine can report anything.
    fn of(status: ExitStatus, stderr: &str) -> Self {
        let cut = |text: &str| text.trim().chars().take(MAX_MESSAGE_CHARS).collect::<String>();
        let of_loader = |line: &str| {
            let mut messages = LOADER_MESSAGES.into_iter();
            let detail = messages.find_map(|message| Some(line.split_once(message)?.1));
            detail.or(line.contains("not found (required by").then_some(line)).map(cut)
        };
        if let Some(detail) = stderr.lines().find_map(of_loader) {
            return Self::Library { detail };
        }
        let last = stderr.lines().rfind(|line| !line.trim().is_empty());
        let last = last.map(|line| cut(line.trim_start_matches("Error:")));
        match (status.code(), last) {
            (Some(EXIT_USAGE), _) => Self::Unsupported,
            (Some(1), Some(last)) => Self::Failed(last),
            (_, last) => {
                let ending = status.signal().map(|signal| format!("signal {signal}"));
                let parts = [ending.or_else(|| Some(status.to_string())), last];
                Self::Crashed(parts.into_iter().flatten().collect::<Vec<_>>().join(", "))
            }
        }
    }
}

/// The loader names the missing library only in its message.
fn library_remedy(detail: &str) -> &'static str {
    if detail.contains("openblas") {
        "install OpenBLAS, on Debian with `sudo apt-get install libopenblas0`"
    } else {
        "install Pomona again with its install.sh, or in a checkout run `cargo xtask build`"
    }
}

/// The output of `pomona-engine info`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct EngineInfo {
    pub backend: String,
    pub precision: String,
    pub build: String,
    /// Path of the MLX library that was loaded.
    pub mlx_library: Option<PathBuf>,
    /// Bytes that the GPU can work with.
    pub gpu_limit: Option<u64>,
    /// The engine's [`BUILD`].
    pub pomona: String,
}

impl EngineInfo {
    /// Whether MLX takes minutes to compile kernels, at their first use on a machine.
    pub fn compiles_slowly(&self) -> bool {
        self.backend == "cuda"
    }
}

/// Extent of the engine's self-test.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Form {
    Short,
    Full,
}

impl Form {
    /// Time after which the test is ended. A person waits for the full form, so it does not outlast CUDA's compiling.
    pub fn timeout(self, engine: &EngineInfo) -> Duration {
        match self {
            Self::Short if engine.compiles_slowly() => Duration::from_mins(6),
            Self::Short => Duration::from_secs(30),
            // Metal builds a pipeline for each kernel at its first use, and a new Mac has none in its shader cache.
            Self::Full if engine.backend == "metal" => Duration::from_mins(10),
            Self::Full => Duration::from_mins(3),
        }
    }
}

/// Lets the engine compute one product and describe itself.
///
/// # Errors
/// The engine gave no result, or is of another build than this program.
pub async fn info(program: &Path) -> Result<EngineInfo, EngineFault> {
    let info: EngineInfo = ask(Command::new(program).arg("info"), INFO_TIMEOUT, drop).await?;
    if info.pomona == BUILD { Ok(info) } else { Err(EngineFault::OtherBuild) }
}

/// Lets the engine compare its blocks with their references. Failed checks are part of the result. Only the full form
/// reports its progress.
///
/// # Errors
/// It gave no result.
pub async fn selftest(
    program: &Path,
    form: Form,
    timeout: Duration,
    on_progress: impl FnMut(SelftestProgress),
) -> Result<EngineSelftest, EngineFault> {
    let mut command = Command::new(program);
    match form {
        Form::Short => command.args(["selftest", "--short"]),
        Form::Full => command.arg("selftest").env(PROGRESS_VARIABLE, "1"),
    };
    ask(&mut command, timeout, on_progress).await
}

/// The short form, with this value of [`DISABLE_VARIABLE`].
pub(super) async fn selftest_without(
    program: &Path,
    paths: &str,
    timeout: Duration,
) -> Result<EngineSelftest, EngineFault> {
    let mut command = Command::new(program);
    command.args(["selftest", "--short"]).env(DISABLE_VARIABLE, paths);
    ask(&mut command, timeout, drop).await
}

/// Dropping the future kills the process.
async fn ask<T: DeserializeOwned>(
    command: &mut Command,
    timeout: Duration,
    on_progress: impl FnMut(SelftestProgress),
) -> Result<T, EngineFault> {
    // A backtrace would follow the message.
    command.env("RUST_LIB_BACKTRACE", "0");
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let cannot_run = |error: std::io::Error| EngineFault::Spawn(error.to_string());
    let mut child = command.kill_on_drop(true).spawn().map_err(cannot_run)?;
    let answer = read_answer(child.stdout.take(), on_progress);
    let both = async move { tokio::join!(answer, child.wait_with_output()) };
    let (answer, output) =
        tokio::time::timeout(timeout, Box::pin(both)).await.map_err(|_| EngineFault::Timeout(timeout))?;
    let output = output.map_err(cannot_run)?;
    if !output.status.success() {
        return Err(EngineFault::of(output.status, &String::from_utf8_lossy(&output.stderr)));
    }
    serde_json::from_str(&answer).map_err(|_| EngineFault::Unsupported)
}

/// Passes lines of progress on as they come, and returns the others.
async fn read_answer(output: Option<ChildStdout>, mut on_progress: impl FnMut(SelftestProgress)) -> String {
    let mut answer = String::new();
    let Some(output) = output else {
        return answer;
    };
    let mut lines = BufReader::new(output).lines();
    while let Ok(Some(line)) = lines.next_line().await {
        match serde_json::from_str::<SelftestProgress>(&line) {
            Ok(progress) => on_progress(progress),
            Err(_) => answer.push_str(&line),
        }
    }
    answer
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_become_one_line_errors_with_a_remedy() {
        let (exited, signalled) = (|code: i32| ExitStatus::from_raw(code << 8), ExitStatus::from_raw);
        for (status, stderr, is_fatal, words) in [
            (
                exited(127),
                "engine: error while loading shared libraries: libopenblas.so.0: cannot open shared object file",
                true,
                "(libopenblas.so.0: cannot open shared object file): install OpenBLAS",
            ),
            (
                signalled(6),
                "dyld[7]: Library not loaded: @rpath/libmlx.dylib\n  Referenced from: engine\n  Reason: no such file",
                true,
                "(@rpath/libmlx.dylib): install Pomona again",
            ),
            (
                exited(1),
                "engine: libstdc++.so.6: version `GLIBCXX_3.4.32' not found (required by engine)",
                true,
                "cannot load a library",
            ),
            (exited(1), "INFO start\nError: no metallib\n\n", true, "no metallib"),
            (signalled(11), "", false, "crashed (signal 11)"),
            (exited(101), "panicked", false, "101, panicked"),
            (exited(2), "error: unrecognized subcommand", false, "another version"),
        ] {
            let fault = EngineFault::of(status, stderr);
            let sentence = fault.to_string();
            assert!(sentence.contains(words) && !sentence.contains('\n'), "{sentence}");
            assert_eq!(fault.is_fatal(), is_fatal, "{sentence}");
        }
    }
}
