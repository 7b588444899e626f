//! Compiles mlx-c, the C interface to MLX, into a static library.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::cache::{cached, code_of};
use super::platform::{MIN_MACOS, Platform};
use super::wheels::{HEADERS, Wheels};
use crate::commands::{output, run};

/// On a Mac by its path: another `c++` in `PATH` may bring a C++ runtime that Apple's library does not share.
pub(super) const NATIVE_COMPILER: &str = if cfg!(target_os = "macos") { "/usr/bin/c++" } else { "g++" };
pub(super) const COMPAT_HEADER: &str = include_str!("../../mlx/compat.h");
const SHIM: &str = include_str!("../../mlx/shim.c");

/// mlx-c only forwards calls, so more optimisation gains nothing. With a section for each function the linker drops the
/// imports of unused ones.
const FLAGS: &str = "-std=gnu++20 -O1 -g0 -w -fPIC -ffunction-sections -fdata-sections";
const SHIM_FLAGS: &str = "-x c -O2 -fPIC";

/// A C++ compiler and an archiver, each a program with its first arguments.
pub(crate) struct Toolchain {
    name: &'static str,
    compiler: Vec<String>,
    archiver: Vec<String>,
}

impl Toolchain {
    pub(super) fn native(platform: Platform) -> Self {
        let mut compiler = vec![NATIVE_COMPILER.to_owned()];
        if let Platform::Mac(_) = platform {
            compiler.push(format!("-mmacosx-version-min={MIN_MACOS}"));
        }
        Self { name: "mlx-c", compiler, archiver: vec!["/usr/bin/ar".to_owned()] }
    }

    pub(crate) fn zig_for_macos(zig: &Path) -> Self {
        let (zig, target) = (zig.to_string_lossy(), format!("--target=aarch64-macos.{MIN_MACOS}"));
        let compiler = [
            &zig,
            "c++",
            &target,
            // zig configures the headers for a libc++ of its own; the system's is linked, as MLX throws through it.
            "-U_LIBCPP_HAS_VENDOR_AVAILABILITY_ANNOTATIONS",
            "-D_LIBCPP_HAS_VENDOR_AVAILABILITY_ANNOTATIONS=1",
            "-U_LIBCPP_DISABLE_VISIBILITY_ANNOTATIONS",
        ];
        Self {
            name: "mlx-c-for-macos",
            compiler: compiler.map(str::to_owned).into(),
            archiver: [&zig, "ar", "--format=darwin"].map(str::to_owned).into(),
        }
    }

    fn identity(&self) -> anyhow::Result<String> {
        // zig leaves an object file where it is asked.
        let (mut compiler, scratch) = (command(&self.compiler), tempfile::tempdir()?);
        let version = output("the C++ compiler", compiler.arg("--version").current_dir(scratch.path()))?;
        Ok(format!("{} {version}", self.compiler.join(" ")))
    }

    /// Finishes a compiler's command, and archives its object as `library`.
    fn make_library(&self, compiler: &mut Command, source: &Path, library: &Path) -> anyhow::Result<()> {
        let object = source.with_extension("o");
        run("the C++ compiler", compiler.arg("-c").arg(source).arg("-o").arg(&object))?;
        run("ar", command(&self.archiver).arg("crs").arg(library).arg(&object))?;
        Ok(fs::remove_file(object)?)
    }
}

fn command(words: &[String]) -> Command {
    let mut command = Command::new(&words[0]);
    command.args(&words[1..]);
    command
}

/// Returns the folder of `libmlxc.a`, compiled against the headers of the installed `wheels`.
pub(crate) fn compile(toolchain: &Toolchain, mlx_sys: &Path, wheels: Wheels) -> anyhow::Result<PathBuf> {
    let mlxc = mlx_sys.join("src/mlx-c");
    let inputs: [&str; 5] =
        [&toolchain.identity()?, FLAGS, &code_of(COMPAT_HEADER), &mlxc.to_string_lossy(), &wheels.pins()?];
    cached(&super::folder(), toolchain.name, &inputs, |folder| {
        let source = folder.join("mlxc.cpp");
        fs::write(&source, unity_source(&mlxc)?)?;
        let mut compiler = command(&toolchain.compiler);
        compiler.args(FLAGS.split(' '));
        compiler.arg("-I").arg(wheels.folder().join(HEADERS));
        compiler.arg("-I").arg(&mlxc);
        toolchain.make_library(&mut compiler, &source, &folder.join("libmlxc.a"))
    })
}

/// All files as one translation unit: each alone spends most of its time on the same headers.
fn unity_source(mlxc: &Path) -> anyhow::Result<String> {
    let mut includes = Vec::new();
    for entry in fs::read_dir(mlxc.join("mlx/c"))? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if name.ends_with(".cpp") {
            includes.push(format!("#include \"mlx/c/{name}\"\n"));
        }
    }
    includes.sort();
    Ok(COMPAT_HEADER.to_owned() + &includes.concat())
}

/// Returns the folder of `libmlxshim.a`, which only Linux needs.
pub(super) fn compile_shim(toolchain: &Toolchain) -> anyhow::Result<PathBuf> {
    let inputs: [&str; 3] = [&toolchain.identity()?, SHIM_FLAGS, &code_of(SHIM)];
    cached(&super::folder(), "shim", &inputs, |folder| {
        let source = folder.join("shim.c");
        fs::write(&source, SHIM)?;
        let mut compiler = command(&toolchain.compiler);
        compiler.args(SHIM_FLAGS.split(' '));
        toolchain.make_library(&mut compiler, &source, &folder.join("libmlxshim.a"))
    })
}
