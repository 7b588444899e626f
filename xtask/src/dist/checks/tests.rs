//! Each check against a planted fault, in a tiny package that rustc's own linker makes.

use std::path::PathBuf;

use tempfile::TempDir;

use super::*;
use crate::commands::run;
use crate::darwin::{rust_tool, sdk};
use crate::dist::mac;

const ENGINE: &str = "pomona-engine";
const NEWER_MLX: &str = "mlx-26.2/libmlx.dylib";

/// An arm64 object file with one function, which calls another.
fn object(function: &str, callee: &str) -> Vec<u8> {
    let words = |words: &[u32]| words.iter().flat_map(|word| word.to_le_bytes()).collect::<Vec<_>>();
    let name = |name: &str| format!("{name:\0<16}").into_bytes();
    let strings = format!("\0{function}\0{callee}\0");
    let (text, relocations, symbols) = (208, 216, 224);
    [
        // The header, then a segment with one section, and the symbol table.
        words(&[0xfeed_facf, 0x0100_000c, 0, 1, 2, 176, 0, 0]),
        [words(&[0x19, 152]), name("")].concat(),
        words(&[0, 0, 8, 0, text, 0, 8, 0, 7, 7, 1, 0]),
        [name("__text"), name("__TEXT")].concat(),
        words(&[0, 0, 8, 0, text, 2, relocations, 1, 0x8000_0400, 0, 0, 0]),
        words(&[2, 24, symbols, 2, symbols + 32, strings.len() as u32]),
        // `bl` and `ret`; the relocation of the first to the second symbol.
        words(&[0x9400_0000, 0xd65f_03c0]),
        words(&[0, 0x2d00_0001]),
        // A defined symbol and an undefined one, both external.
        words(&[1, 0x010f, 0, 0]),
        words(&[2 + function.len() as u32, 0x01, 0, 0]),
        strings.into_bytes(),
    ]
    .concat()
}

struct Package(TempDir);

impl Package {
    /// Without a fault. Its newer MLX loads a second library.
    fn new() -> Self {
        let package = Self(tempfile::tempdir().unwrap());
        for folder in ["mlx-14.0", "mlx-26.2"] {
            fs::create_dir(package.path(folder)).unwrap();
            fs::write(package.path(folder).join(KERNELS), "").unwrap();
        }
        std::os::unix::fs::symlink("mlx-14.0", package.path("mlx")).unwrap();
        package.stub("system.tbd", "/usr/lib/libSystem.B.dylib", "_exit dyld_stub_binder");
        package.link("pomona", "_main", "_exit", "14.0", "");
        package.library("mlx-14.0/libmlx.dylib", "_matmul", "_exit", "14.0", "");
        package.library("mlx-26.2/libjaccl.dylib", "_send", "_exit", "26.2", "");
        package.library(NEWER_MLX, "_matmul", "_send", "26.2", "mlx-26.2/libjaccl.dylib");
        package.engine("14.0", &format!("-rpath {RUN_PATH}"));
        package
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn stub(&self, name: &str, install_name: &str, symbols: &str) {
        fs::write(self.path(name), sdk::stub(install_name, symbols)).unwrap();
    }

    fn link(&self, name: &str, function: &str, callee: &str, min_macos: &str, options: &str) {
        fs::write(self.path("input.o"), object(function, callee)).unwrap();
        let mut lld = rust_tool("rust-lld").unwrap();
        lld.current_dir(self.0.path())
            .args(["-flavor", "darwin", "-arch", "arm64", "-platform_version", "macos", min_macos, min_macos])
            .args(["input.o", "system.tbd", "-o", name])
            .args(options.split_whitespace());
        run("lld", &mut lld).unwrap();
    }

    fn library(&self, name: &str, function: &str, callee: &str, min_macos: &str, options: &str) {
        let (_, file) = name.split_once('/').unwrap();
        let options = format!("-dylib -install_name @rpath/{file} {options}");
        self.link(name, function, callee, min_macos, &options);
    }

    fn engine(&self, min_macos: &str, options: &str) {
        let options = format!("mlx-14.0/libmlx.dylib {options}");
        self.link(ENGINE, "_main", "_matmul", min_macos, &options);
    }

    fn faults(&self) -> Vec<String> {
        check(self.0.path()).unwrap().faults
    }
}

#[test]
fn valid_package_passes_even_when_stripped() {
    let package = Package::new();
    mac::strip(&package.path(ENGINE), &package.path(ENGINE)).unwrap();
    let findings = check(package.0.path()).unwrap();
    assert!(findings.faults.is_empty(), "{findings:?}");
    // The engine's import in both builds, and the newer build's own.
    assert_eq!(findings.imports, 3);
    assert!(findings.pages >= 5, "{findings:?}");
}

#[test]
fn symbol_missing_from_one_mlx_build_is_detected() {
    let package = Package::new();
    package.library(NEWER_MLX, "_matmul2", "_exit", "26.2", "");
    assert_eq!(package.faults(), ["pomona-engine imports _matmul, which mlx-26.2/libmlx.dylib lacks"]);
}

#[test]
fn a_missing_library_or_metallib_is_found() {
    let package = Package::new();
    fs::remove_file(package.path("mlx-14.0/mlx.metallib")).unwrap();
    fs::remove_file(package.path("mlx-26.2/libjaccl.dylib")).unwrap();
    assert_eq!(
        package.faults(),
        [
            "mlx-14.0 lacks mlx.metallib",
            "mlx-26.2/libmlx.dylib loads mlx-26.2/libjaccl.dylib, which is missing"
        ]
    );
}

#[test]
fn build_host_rpath_is_detected() {
    let package = Package::new();
    package.engine("14.0", "-rpath /Users/builder/target");
    assert_eq!(
        package.faults(),
        [
            "pomona-engine has the run path /Users/builder/target, outside the package",
            "pomona-engine lacks the run path @executable_path/mlx"
        ]
    );
}

#[test]
fn build_host_library_is_detected() {
    let package = Package::new();
    package.stub("brew.tbd", "/opt/homebrew/lib/libz.dylib", "_inflate");
    package.link("pomona", "_main", "_inflate", "14.0", "brew.tbd");
    assert_eq!(
        package.faults(),
        ["pomona loads /opt/homebrew/lib/libz.dylib, outside the package and the system"]
    );
}

#[test]
fn a_program_or_library_for_a_newer_macos_is_found() {
    let package = Package::new();
    package.engine("15.0", &format!("-rpath {RUN_PATH}"));
    package.library(NEWER_MLX, "_matmul", "_exit", "26.3", "");
    assert_eq!(
        package.faults(),
        [
            "mlx-26.2/libmlx.dylib needs macOS 26.3, but is for 26.2",
            "pomona-engine needs macOS 15.0, but is for 14.0"
        ]
    );
}

#[test]
fn a_link_to_the_newer_build_is_found() {
    let package = Package::new();
    fs::remove_file(package.path("mlx")).unwrap();
    std::os::unix::fs::symlink("mlx-26.2", package.path("mlx")).unwrap();
    assert_eq!(package.faults(), ["mlx is no relative link to mlx-14.0"]);
}

#[test]
fn a_byte_that_changed_after_signing_is_found() {
    let package = Package::new();
    let mut bytes = fs::read(package.path(ENGINE)).unwrap();
    // Padding of the code's segment.
    bytes[10_000] ^= 1;
    fs::write(package.path(ENGINE), bytes).unwrap();
    assert_eq!(package.faults(), ["pomona-engine differs from its signature in 1 of its pages"]);
}

#[test]
fn a_missing_signature_is_found() {
    let package = Package::new();
    package.link("pomona", "_main", "_exit", "14.0", "-no_adhoc_codesign");
    assert_eq!(package.faults(), ["pomona has no valid signature"]);
}

#[test]
fn a_program_for_linux_is_refused() {
    let package = Package::new();
    fs::write(package.path("pomona"), [b"\x7fELF".as_slice(), &[0; 60]].concat()).unwrap();
    let error = check(package.0.path()).unwrap_err().to_string();
    assert!(error.ends_with("pomona as Mach-O"), "{error}");
}
