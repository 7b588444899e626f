//! Reads files of a model folder that may not exceed a length.

use std::fs;
use std::path::Path;

use crate::{StoreError, git_lfs, python_json};

/// Longest configuration or template file.
pub(crate) const SMALL_LIMIT: u64 = 4 * 1024 * 1024;

/// Reads a file that may not be longer than `limit`.
pub(crate) fn read_limited(path: &Path, limit: u64) -> Result<Vec<u8>, StoreError> {
    let len = fs::metadata(path).map_err(StoreError::io(path))?.len();
    if len > limit {
        return Err(StoreError::invalid(path, format!("{len} bytes exceed the limit of {limit}")));
    }
    git_lfs::refuse_pointer(path)?;
    fs::read(path).map_err(StoreError::io(path))
}

/// As [`read_limited`], for a configuration that Python may have written.
pub(crate) fn read_config(path: &Path, limit: u64) -> Result<Vec<u8>, StoreError> {
    read_limited(path, limit).map(python_json::to_standard)
}
