//! The file that a download writes. It is always a prefix of the remote one, so its length says where to resume.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::PathBuf;

use sha2::{Digest, Sha256};

use crate::pull::checksum::Checksum;
use crate::pull::{PullError, io_error};

const READ_BYTES: usize = 1 << 20;

pub(super) struct LocalFile {
    pub(super) path: PathBuf,
    /// The digest of the first `hashed` bytes.
    hasher: Sha256,
    hashed: u64,
}

/// Appends to a [`LocalFile`], and hashes the bytes on their way.
pub(super) struct Writer<'a> {
    local: &'a mut LocalFile,
    file: File,
}

impl LocalFile {
    pub(super) fn new(path: PathBuf) -> Self {
        Self { path, hasher: Sha256::new(), hashed: 0 }
    }

    /// Continues after `start` bytes: all that the file has, or none.
    pub(super) fn write_from(&mut self, start: u64) -> Result<Writer<'_>, PullError> {
        let mut options = OpenOptions::new();
        let file = options.create(true).write(true).append(start > 0).truncate(start == 0).open(&self.path);
        let file = file.map_err(io_error(&self.path))?;
        self.hash_up_to(start)?;
        Ok(Writer { local: self, file })
    }

    /// Reads the bytes of an earlier download. That may take minutes, for which no server keeps a response open.
    pub(super) fn hash_up_to(&mut self, end: u64) -> Result<(), PullError> {
        if end < self.hashed {
            (self.hasher, self.hashed) = (Sha256::new(), 0);
        }
        if end > self.hashed {
            self.read_up_to(end).map_err(io_error(&self.path))?;
        }
        Ok(())
    }

    fn read_up_to(&mut self, end: u64) -> io::Result<()> {
        let (mut file, mut buffer) = (File::open(&self.path)?, vec![0; READ_BYTES]);
        file.seek(SeekFrom::Start(self.hashed))?;
        while self.hashed < end {
            let bytes = &mut buffer[..(end - self.hashed).min(READ_BYTES as u64) as usize];
            file.read_exact(bytes)?;
            self.hash(bytes);
        }
        Ok(())
    }

    fn hash(&mut self, bytes: &[u8]) {
        self.hasher.update(bytes);
        self.hashed += bytes.len() as u64;
    }

    pub(super) fn verify(mut self, checksum: &Checksum) -> Result<(), PullError> {
        match checksum {
            Checksum::Sha256(_) => {
                self.hash_up_to(super::length(&self.path))?;
                checksum.compare(&self.path, &pomona_common::hex::encode(self.hasher.finalize()))
            }
            // Only small files have one.
            Checksum::GitBlob(_) => checksum.verify(&self.path),
        }
    }
}

impl Writer<'_> {
    /// The file's length.
    pub(super) fn len(&self) -> u64 {
        self.local.hashed
    }

    pub(super) fn remove(self) {
        let _ = fs::remove_file(&self.local.path);
    }

    pub(super) fn append(&mut self, bytes: &[u8]) -> Result<(), PullError> {
        self.file.write_all(bytes).map_err(io_error(&self.local.path))?;
        self.local.hash(bytes);
        Ok(())
    }
}
