//! The manifest of a model folder: every file, and the SHA-256 of every chunk.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use pomona_common::protocol::weights::{CHUNK_BYTES, Manifest, ManifestFile, is_file_name};
use sha2::{Digest, Sha256};

use crate::{StoreError, digest, mtp};

/// SHA-256 of a chunk.
pub fn chunk_digest(bytes: &[u8]) -> [u8; 32] {
    Sha256::digest(bytes).into()
}

/// Reads every byte of a folder's files once. Our own records in it are left out.
///
/// # Errors
/// A file cannot be read.
pub fn manifest_of(folder: &Path) -> Result<Manifest, StoreError> {
    ManifestBuilder::default().finish(folder)
}

/// Hashes the chunks of files that are read for another digest.
#[derive(Debug, Default)]
pub struct ManifestBuilder(BTreeMap<PathBuf, Chunks>);

impl ManifestBuilder {
    /// Takes the next bytes of a file.
    pub fn update(&mut self, path: &Path, bytes: &[u8]) {
        self.0.entry(path.to_owned()).or_default().update(bytes);
    }

    /// Reads the folder's other files.
    ///
    /// # Errors
    /// A file cannot be read.
    pub fn finish(mut self, folder: &Path) -> Result<Manifest, StoreError> {
        let entries = fs::read_dir(folder).map_err(StoreError::io(folder))?;
        let mut names: Vec<String> = entries
            .filter_map(Result::ok)
            .filter(|entry| entry.path().is_file())
            .filter_map(|entry| entry.file_name().into_string().ok())
            .filter(|name| is_file_name(name))
            .collect();
        // Requests name a file by its index, which must be the same in copies with and without an MTP head.
        names.sort_by_key(|name| (name == mtp::FILE, name.clone()));

        let mut files = Vec::new();
        for name in names {
            let path = folder.join(&name);
            if !self.0.contains_key(&path) {
                digest::read(&path, &mut |path, bytes| self.update(path, bytes))?;
            }
            files.push(self.0.remove(&path).unwrap_or_default().into_file(name));
        }
        let manifest = Manifest { files };
        manifest.check().map_err(|why| StoreError::invalid(folder, why))?;
        Ok(manifest)
    }
}

/// The chunks of one file so far.
#[derive(Debug, Default)]
struct Chunks {
    bytes: u64,
    complete: Vec<[u8; 32]>,
    open: Sha256,
}

impl Chunks {
    fn update(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let room = (CHUNK_BYTES - self.bytes % CHUNK_BYTES) as usize;
            let (fitting, rest) = bytes.split_at(room.min(bytes.len()));
            self.open.update(fitting);
            self.bytes += fitting.len() as u64;
            if fitting.len() == room {
                self.complete.push(self.open.finalize_reset().into());
            }
            bytes = rest;
        }
    }

    fn into_file(mut self, name: String) -> ManifestFile {
        if !self.bytes.is_multiple_of(CHUNK_BYTES) {
            self.complete.push(self.open.finalize().into());
        }
        ManifestFile { name, bytes: self.bytes, chunks: self.complete }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunks_do_not_depend_on_the_reads() {
        let chunk = CHUNK_BYTES as usize;
        for len in [0, 1, chunk, 2 * chunk + 5] {
            let content: Vec<u8> = (0..len).map(|at| (at % 251) as u8).collect();
            let mut chunks = Chunks::default();
            content.chunks(1_000_003).for_each(|bytes| chunks.update(bytes));

            let expected: Vec<_> = content.chunks(chunk).map(chunk_digest).collect();
            assert_eq!(chunks.into_file(String::new()).chunks, expected, "{len}");
        }
    }
}
