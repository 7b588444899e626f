//! SHA-256 of files and texts, in hex.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use pomona_common::hex;
use sha2::{Digest, Sha256};

use crate::StoreError;

/// Gets each file's bytes in order, so that one read serves further digests.
pub type Observer<'a> = &'a mut dyn FnMut(&Path, &[u8]);

pub fn of_bytes(bytes: &[u8]) -> String {
    hex::encode(Sha256::digest(bytes))
}

/// Digest of one file's bytes.
///
/// # Errors
/// The file cannot be read.
pub fn of_file(path: &Path) -> Result<String, StoreError> {
    let mut hasher = Sha256::new();
    read(path, &mut |_, bytes| hasher.update(bytes))?;
    Ok(hex::encode(hasher.finalize()))
}

/// Digest of files, one after the other, each preceded by its name and length so that no two
/// folders collide. `observe` gets the bytes as they are read.
///
/// # Errors
/// A file cannot be read.
pub fn of_files(paths: &[&Path], observe: Observer<'_>) -> Result<String, StoreError> {
    let mut hasher = Sha256::new();
    for path in paths {
        let len = std::fs::metadata(path).map_err(StoreError::io(path))?.len();
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        hasher.update(format!("{name}\0{len}\0"));
        read(path, &mut |path, bytes| {
            hasher.update(bytes);
            observe(path, bytes);
        })?;
    }
    Ok(hex::encode(hasher.finalize()))
}

pub(crate) fn read(path: &Path, observe: Observer<'_>) -> Result<(), StoreError> {
    let mut file = File::open(path).map_err(StoreError::io(path))?;
    let mut buffer = vec![0; 1 << 20];
    loop {
        let n = file.read(&mut buffer).map_err(StoreError::io(path))?;
        if n == 0 {
            return Ok(());
        }
        observe(path, &buffer[..n]);
    }
}
