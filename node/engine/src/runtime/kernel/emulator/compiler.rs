//! Compiles kernels with the C++ compiler that set-up requires. Results are kept beside the test programs under a digest
//! of all that they depend on, so tests and later runs share them.

use std::ffi::{OsStr, OsString};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use mlx_rs::error::Exception;
use pomona_store::digest;

const SHIM_FOLDER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/metal");
const RUNTIME_UNITS: [&str; 4] = ["arithmetic", "main", "regions", "threads"];

/// A Mac's compiler, and its flags for a check of each access. It would leave out a read that a write follows.
const CLANG: (&str, &str) = (
    "/usr/bin/c++",
    "-fsanitize=thread,array-bounds,alignment,integer-divide-by-zero \
     -mllvm -tsan-instrument-read-before-write",
);
const GCC: (&str, &str) =
    ("g++", "-fsanitize=thread,bounds-strict,object-size,alignment,integer-divide-by-zero");
const SYSTEM: (&str, &str) = if cfg!(target_os = "macos") { CLANG } else { GCC };
/// Path of clang 18 or later. `cargo xtask test slow` sets it.
const CLANG_VARIABLE: &str = "POMONA_TEST_CLANG";
const COMMON_FLAGS: &str = "-std=c++20 -fno-exceptions";
/// A fortified `longjmp` refuses to change stacks.
const RUNTIME_FLAGS: &str = "-O2 -U_FORTIFY_SOURCE -Wno-deprecated-declarations";
const KERNEL_FLAGS: &str = "-O1 -fno-builtin -fno-strict-aliasing -fno-sanitize-recover=all \
                            -Werror=double-promotion -Werror=return-type -Werror=vla";
/// Fills unset variables with a huge number or NaN. g++ has it from version 12 on.
const FILL_FLAG: &str = "-ftrivial-auto-var-init=pattern";

#[derive(Debug)]
pub(super) struct Compiler {
    /// Compiles the kernels. The system's compiler builds the runtime, and links.
    program: OsString,
    check_flags: &'static str,
    cache: PathBuf,
    pub(super) fills_variables: bool,
}

impl Compiler {
    pub(super) fn new() -> Self {
        Self::of(SYSTEM.0.into(), SYSTEM.1)
    }

    /// Compiles kernels as a Mac does, also on Linux.
    pub(super) fn like_a_mac() -> Self {
        if SYSTEM == CLANG { Self::new() } else { Self::of(installed_clang(), CLANG.1) }
    }

    fn of(program: OsString, check_flags: &'static str) -> Self {
        let version = Command::new(&program).arg("--version").output();
        let version = version.unwrap_or_else(|error| panic!("cannot run {}: {error}", program.display()));
        let mut key = version.stdout;
        key.extend([check_flags, COMMON_FLAGS, RUNTIME_FLAGS, KERNEL_FLAGS].concat().bytes());
        let entries = fs::read_dir(SHIM_FOLDER).unwrap();
        let mut files: Vec<PathBuf> = entries.map(|entry| entry.unwrap().path()).collect();
        files.sort();
        for file in files {
            key.extend(fs::read(file).unwrap());
        }
        let programs = std::env::current_exe().unwrap().with_file_name("metal-emulator");
        let cache = programs.join(digest::of_bytes(&key));
        fs::create_dir_all(&cache).unwrap();
        let fills_variables =
            run(&program, &cache, &[FILL_FLAG, "-fsyntax-only -xc++"], ["/dev/null"]).is_ok();
        Self { program, check_flags, cache, fills_variables }
    }

    /// The program of this C++ text, which is compiled at its first use.
    pub(super) fn program(&self, text: &str) -> Result<PathBuf, Exception> {
        self.cached(&digest::of_bytes(text.as_bytes()), |folder| {
            fs::write(folder.join("kernel.cpp"), text).unwrap();
            let fill = if self.fills_variables { FILL_FLAG } else { "" };
            run(&self.program, folder, &[KERNEL_FLAGS, self.check_flags, fill, "-c"], ["kernel.cpp"])?;
            let mut files = self.runtime()?;
            files.extend(["kernel.o", "-ldl"].map(PathBuf::from));
            run(SYSTEM.0, folder, &["-o result"], files)
        })
    }

    fn runtime(&self) -> Result<Vec<PathBuf>, Exception> {
        let object = |unit: &str| {
            let source = format!("{SHIM_FOLDER}/{unit}.cpp");
            self.cached(&format!("{unit}.o"), |folder| {
                run(SYSTEM.0, folder, &[RUNTIME_FLAGS, "-o result -c"], [source])
            })
        };
        RUNTIME_UNITS.into_iter().map(object).collect()
    }

    /// A file of the cache. `build` makes a missing one as `result` in an empty folder, so no other test sees half of it.
    fn cached(
        &self,
        name: &str,
        build: impl FnOnce(&Path) -> Result<(), Exception>,
    ) -> Result<PathBuf, Exception> {
        let path = self.cache.join(name);
        if !path.exists() {
            let folder = tempfile::tempdir_in(&self.cache).unwrap();
            build(folder.path())?;
            fs::rename(folder.path().join("result"), &path).unwrap();
        }
        Ok(path)
    }
}

pub(super) fn installed_clang() -> OsString {
    std::env::var_os(CLANG_VARIABLE).unwrap_or_else(|| panic!("{CLANG_VARIABLE} must name clang 18 or later"))
}

fn run<F: AsRef<OsStr>>(
    program: impl AsRef<OsStr>,
    folder: &Path,
    flags: &[&str],
    files: impl IntoIterator<Item = F>,
) -> Result<(), Exception> {
    let mut command = Command::new(program);
    command.args(COMMON_FLAGS.split(' ')).args(["-I", SHIM_FOLDER]);
    command.args(flags.iter().flat_map(|flags| flags.split_whitespace()));
    let output = command.args(files).current_dir(folder).output().unwrap();
    if output.status.success() {
        return Ok(());
    }
    let errors = String::from_utf8_lossy(&output.stderr);
    Err(Exception::custom(format!("does not compile: {errors}")))
}
