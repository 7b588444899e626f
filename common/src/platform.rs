//! The operating system whose programs and files Pomona uses.

use std::sync::LazyLock;

/// Tests set this to `macos`, and put stand-ins for its programs on the `PATH`.
pub const VARIABLE: &str = "POMONA_TEST_PLATFORM";

/// Chooses the branches that only call programs or read files. System calls and Metal are chosen by `cfg`.
pub fn is_macos() -> bool {
    static IS_MACOS: LazyLock<bool> = LazyLock::new(|| {
        cfg!(target_os = "macos") || std::env::var_os(VARIABLE).is_some_and(|name| name == "macos")
    });
    *IS_MACOS
}
