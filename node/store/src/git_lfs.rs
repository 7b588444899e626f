//! The pointers that a clone without Git LFS has in place of its large files.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use crate::StoreError;

const POINTER_START: &[u8] = b"version https://git-lfs.github.com/spec/";

pub fn is_pointer(path: &Path) -> bool {
    let mut start = [0; POINTER_START.len()];
    let read = File::open(path).and_then(|mut file| file.read_exact(&mut start));
    read.is_ok() && start == POINTER_START
}

/// # Errors
/// The file is a pointer.
pub fn refuse_pointer(path: &Path) -> Result<(), StoreError> {
    if is_pointer(path) {
        Err(StoreError::invalid(
            path,
            "it is only a Git LFS pointer: run `git lfs pull` in its clone, or pull the model by its name on the hub",
        ))
    } else {
        Ok(())
    }
}
