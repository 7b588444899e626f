//! The file of a blob that is being written.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use pomona_common::{BlobDigest, BlobRef, durable};
use ring::digest::{Context, SHA256};

pub(super) const EXTENSION: &str = "tmp";

/// Computes the reference of the bytes that are written to it.
#[derive(Clone)]
pub(super) struct Hasher {
    context: Context,
    bytes: u64,
}

impl Hasher {
    pub(super) fn new() -> Self {
        Self { context: Context::new(&SHA256), bytes: 0 }
    }

    pub(super) fn finish(self) -> BlobRef {
        let mut digest = [0; 32];
        digest.copy_from_slice(self.context.finish().as_ref());
        BlobRef { digest: BlobDigest(digest), bytes: self.bytes }
    }
}

impl Write for Hasher {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.context.update(bytes);
        self.bytes += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Deleted on drop, unless it was renamed.
pub(super) struct TemporaryFile {
    file: File,
    path: PathBuf,
    hasher: Hasher,
}

impl TemporaryFile {
    /// Also creates the folder, so that a machine that never gets a blob has none.
    pub(super) fn create(folder: &Path) -> io::Result<Self> {
        if !folder.is_dir() {
            DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
            let parents = folder.ancestors().skip(1).take(2);
            for parent in parents.filter(|parent| parent.is_dir()) {
                durable::sync(parent)?;
            }
        }
        let path = folder.join(format!("{:016x}.{EXTENSION}", random()?));
        let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path)?;
        Ok(Self { file, path, hasher: Hasher::new() })
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all(bytes)?;
        self.hasher.write_all(bytes)
    }

    /// Makes the content durable, and returns its reference.
    pub(super) fn sync(&self) -> io::Result<BlobRef> {
        self.file.sync_all()?;
        Ok(self.hasher.clone().finish())
    }
}

impl Drop for TemporaryFile {
    fn drop(&mut self) {
        // Fails after a rename. Whatever else is left goes at the next start.
        let _ = fs::remove_file(&self.path);
    }
}

pub(super) fn random() -> io::Result<u64> {
    getrandom::u64().map_err(|error| io::Error::other(error.to_string()))
}
