//! The system's own folders. Tests move them, so that they never see or touch an installed Pomona.

use std::path::{Path, PathBuf};

/// The folder that a test has put in the place of `/`.
pub(crate) fn of_test() -> Option<PathBuf> {
    std::env::var_os("POMONA_TEST_ROOT").filter(|root| !root.is_empty()).map(PathBuf::from)
}

/// Resolves a path that is relative to `/`.
pub(crate) fn join(path: impl AsRef<Path>) -> PathBuf {
    of_test().unwrap_or_else(|| "/".into()).join(path)
}
