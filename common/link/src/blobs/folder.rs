//! A holder's folder of blobs.

use std::collections::BTreeMap;
use std::fs::{self, DirEntry, File};
use std::io::{self, Seek};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use pomona_common::protocol::blobs::StoredBlob;
use pomona_common::{BlobDigest, BlobRef, durable, limits};

use super::error::BlobError;
use super::pins::{Pin, Pins};
use super::temporary::{self, Hasher, TemporaryFile};

/// Clones share it. Only one process may use a folder.
#[derive(Clone)]
pub struct BlobFolder(Arc<Inner>);

struct Inner {
    path: PathBuf,
    disk_free: fn(&Path) -> Option<u64>,
    /// Held during a rename or a deletion, so that a generation always belongs to the present file.
    entries: Mutex<BTreeMap<BlobDigest, Entry>>,
    /// Generation of the files that this process found; random, so that no earlier listing matches it.
    found_generation: u64,
    pins: Pins,
}

#[derive(Clone, Copy)]
struct Entry {
    generation: u64,
    stored: Instant,
    /// Whether this process has computed the file's digest.
    is_verified: bool,
}

impl BlobFolder {
    /// Opens a folder that need not exist, and deletes the temporary files of an earlier process. `disk_free` returns
    /// the free bytes of a path's disk.
    ///
    /// # Errors
    /// The folder cannot be read or changed.
    pub fn open(path: &Path, disk_free: fn(&Path) -> Option<u64>) -> io::Result<Self> {
        for file in files(path)?.iter().map(DirEntry::path) {
            if file.extension().is_some_and(|end| end == temporary::EXTENSION) {
                fs::remove_file(file)?;
            }
        }
        Ok(Self(Arc::new(Inner {
            path: path.to_owned(),
            disk_free,
            entries: Mutex::default(),
            found_generation: temporary::random()?,
            pins: Pins::default(),
        })))
    }

    /// Opens a blob; `None` if it is not here. A damaged copy is deleted, so that the leader replaces it.
    ///
    /// # Errors
    /// The file cannot be read.
    pub async fn read(&self, blob: BlobRef) -> Result<Option<File>, BlobError> {
        let this = self.clone();
        blocking(move || this.read_verified(blob)).await
    }

    /// # Errors
    /// The folder cannot be read.
    pub async fn list(&self) -> Result<Vec<StoredBlob>, BlobError> {
        let this = self.clone();
        let list = move || {
            let files = files(&this.0.path)?;
            Ok(files.iter().filter_map(|file| this.describe(file)).collect())
        };
        blocking(list).await
    }

    /// Deletes these blobs, except those that were stored again since they were listed.
    ///
    /// # Errors
    /// A file cannot be deleted.
    pub async fn delete(&self, listed: Vec<StoredBlob>) -> Result<(), BlobError> {
        let this = self.clone();
        blocking(move || {
            let delete = |stored: &StoredBlob| this.delete_generation(stored.blob.digest, stored.generation);
            listed.iter().try_for_each(delete)
        })
        .await
    }

    /// Deletes all blobs of a holder that is no longer in the cluster.
    ///
    /// # Errors
    /// A file cannot be deleted.
    pub async fn clear(&self) -> Result<(), BlobError> {
        self.delete(self.list().await?).await
    }

    pub fn pin(&self, blob: BlobRef, linger: Duration) -> Pin {
        self.0.pins.pin(blob, linger)
    }

    pub fn pinned(&self) -> Vec<BlobRef> {
        self.0.pins.list()
    }

    /// Fails if this many more bytes would cut into the disk's reserve.
    pub(super) fn check_room(&self, bytes: u64) -> io::Result<()> {
        match (self.0.disk_free)(&self.0.path) {
            Some(free) if free < bytes.saturating_add(limits::BLOB_DISK_RESERVE_BYTES) => {
                Err(io::ErrorKind::StorageFull.into())
            }
            _ => Ok(()),
        }
    }

    pub(super) fn create_temporary(&self) -> io::Result<TemporaryFile> {
        self.check_room(0)?;
        TemporaryFile::create(&self.0.path)
    }

    /// Moves a synced file into place. It replaces an equal blob, which may be damaged.
    pub(super) fn insert(&self, file: &TemporaryFile, digest: BlobDigest) -> io::Result<()> {
        let entry = Entry { generation: temporary::random()?, stored: Instant::now(), is_verified: true };
        {
            let mut entries = self.0.entries.lock();
            durable::rename_unsynced(file.path(), &self.path_of(digest))?;
            entries.insert(digest, entry);
        }
        // Outside the lock, which every read takes.
        durable::sync(&self.0.path)
    }

    fn read_verified(&self, blob: BlobRef) -> io::Result<Option<File>> {
        let (mut file, entry) = {
            let mut entries = self.0.entries.lock();
            match File::open(self.path_of(blob.digest)) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
                opened => (opened?, *entries.entry(blob.digest).or_insert(self.found())),
            }
        };
        if entry.is_verified && file.metadata()?.len() == blob.bytes {
            return Ok(Some(file));
        }
        let mut hasher = Hasher::new();
        io::copy(&mut file, &mut hasher)?;
        if hasher.finish().digest != blob.digest {
            tracing::warn!(digest = %blob.digest, "deleting a damaged blob: check the disk");
            self.delete_generation(blob.digest, entry.generation)?;
            return Ok(None);
        }
        if let Some(entry) = self.0.entries.lock().get_mut(&blob.digest) {
            entry.is_verified = true;
        }
        file.rewind()?;
        Ok(Some(file))
    }

    /// `None` for a file that is no blob, or was deleted meanwhile.
    fn describe(&self, file: &DirEntry) -> Option<StoredBlob> {
        let digest = file.file_name().to_str()?.parse().ok()?;
        let mut entries = self.0.entries.lock();
        let bytes = file.metadata().ok()?.len();
        let entry = entries.entry(digest).or_insert(self.found());
        Some(StoredBlob {
            blob: BlobRef { digest, bytes },
            generation: entry.generation,
            age_s: entry.stored.elapsed().as_secs(),
        })
    }

    fn delete_generation(&self, digest: BlobDigest, generation: u64) -> io::Result<()> {
        let mut entries = self.0.entries.lock();
        if entries.get(&digest).is_none_or(|entry| entry.generation != generation) {
            return Ok(());
        }
        entries.remove(&digest);
        match fs::remove_file(self.path_of(digest)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }

    fn found(&self) -> Entry {
        Entry { generation: self.0.found_generation, stored: Instant::now(), is_verified: false }
    }

    fn path_of(&self, digest: BlobDigest) -> PathBuf {
        self.0.path.join(digest.to_string())
    }
}

fn files(folder: &Path) -> io::Result<Vec<DirEntry>> {
    match fs::read_dir(folder) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        listed => listed?.collect(),
    }
}

/// Runs file operations on the blocking pool.
pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, BlobError> {
    let outcome = tokio::task::spawn_blocking(work).await;
    Ok(outcome.map_err(io::Error::other)??)
}
