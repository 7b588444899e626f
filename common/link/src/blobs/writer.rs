//! Writes a blob in constant memory.

use std::fs::File;
use std::io::{self, Write};

use pomona_common::{BlobRef, limits};

use super::error::BlobError;
use super::folder::{BlobFolder, blocking};
use super::temporary::TemporaryFile;

/// Writes to a temporary file, which is deleted on drop. Its [`Write`] blocks.
pub struct BlobWriter {
    folder: BlobFolder,
    /// `None` after a write that failed or was cancelled: the file would have a gap.
    file: Option<TemporaryFile>,
    buffer: Vec<u8>,
    bytes: u64,
}

impl BlobWriter {
    /// # Errors
    /// The disk is full, or the folder cannot be written.
    pub fn create(folder: &BlobFolder) -> Result<Self, BlobError> {
        Ok(Self {
            folder: folder.clone(),
            file: Some(folder.create_temporary()?),
            buffer: Vec::new(),
            bytes: 0,
        })
    }

    /// Length of what was written so far.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Writes without blocking the runtime.
    ///
    /// # Errors
    /// The disk is full or has failed.
    pub async fn append(&mut self, mut bytes: &[u8]) -> Result<(), BlobError> {
        while !bytes.is_empty() {
            if self.buffer.len() == limits::BLOB_CHUNK_BYTES {
                let mut moved = self.take();
                *self = blocking(move || moved.flush().map(|()| moved)).await?;
            }
            bytes = &bytes[self.fill_buffer(bytes)..];
        }
        Ok(())
    }

    /// Opens what was written so far, at its start. It blocks.
    ///
    /// # Errors
    /// The disk is full or has failed.
    pub fn reader(&mut self) -> io::Result<File> {
        self.flush()?;
        File::open(self.file.as_ref().ok_or_else(broken)?.path())
    }

    /// Ends the blob, and syncs it to disk.
    ///
    /// # Errors
    /// The disk is full or has failed.
    pub async fn seal(mut self) -> Result<SealedBlob, BlobError> {
        blocking(move || {
            self.flush()?;
            let file = self.file.take().ok_or_else(broken)?;
            Ok(SealedBlob { blob: file.sync()?, file, folder: self.folder })
        })
        .await
    }

    /// Returns how many of the bytes fit.
    fn fill_buffer(&mut self, bytes: &[u8]) -> usize {
        let taken = bytes.len().min(limits::BLOB_CHUNK_BYTES - self.buffer.len());
        self.buffer.extend_from_slice(&bytes[..taken]);
        self.bytes += taken as u64;
        taken
    }

    /// Leaves a writer without a file behind.
    fn take(&mut self) -> Self {
        Self {
            folder: self.folder.clone(),
            file: self.file.take(),
            buffer: std::mem::take(&mut self.buffer),
            bytes: self.bytes,
        }
    }
}

impl Write for BlobWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.buffer.len() == limits::BLOB_CHUNK_BYTES {
            self.flush()?;
        }
        Ok(self.fill_buffer(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        let mut file = self.file.take().ok_or_else(broken)?;
        self.folder.check_room(self.buffer.len() as u64)?;
        file.append(&self.buffer)?;
        self.buffer.clear();
        self.file = Some(file);
        Ok(())
    }
}

fn broken() -> io::Error {
    io::Error::other("an earlier write failed")
}

/// A complete blob that is still in its temporary file, which is deleted on drop.
pub struct SealedBlob {
    blob: BlobRef,
    file: TemporaryFile,
    folder: BlobFolder,
}

impl SealedBlob {
    pub fn blob(&self) -> BlobRef {
        self.blob
    }

    /// # Errors
    /// The file cannot be opened.
    pub fn reader(&self) -> io::Result<File> {
        File::open(self.file.path())
    }

    /// Moves the blob into its folder.
    ///
    /// # Errors
    /// The disk has failed.
    pub async fn store(self) -> Result<(), BlobError> {
        blocking(move || self.folder.insert(&self.file, self.blob.digest)).await
    }
}
