//! The folder in which one pull at a time puts a model together.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use pomona_common::ModelName;
use pomona_common::id::NEXT_VERSION_SUFFIX;
use pomona_store::StoreError;

use super::download::length;
use super::gguf_choice::is_gguf;
use super::{PullError, io_error, is_safetensors};
use crate::store::{PARTIAL, check_name, partial_folder, vault};

/// Most bytes that stay free on the disk beside a model; a tenth of a smaller model's size.
const DISK_RESERVE_BYTES: u64 = 1 << 30;

pub(super) struct Staging {
    pub(super) path: PathBuf,
    _lock: File,
}

impl Staging {
    /// Runs a pull in its locked folder. After a failure the folder stays only if it has weights to resume.
    pub(super) fn run<T>(
        models: &Path,
        name: &ModelName,
        pull: impl FnOnce(&Self) -> Result<T, PullError>,
    ) -> Result<T, PullError> {
        if name.as_str().ends_with(PARTIAL) || format!("{name}{PARTIAL}").ends_with(NEXT_VERSION_SUFFIX) {
            return Err(PullError::Damaged {
                file: name.to_string(),
                problem: "names with this ending are reserved: give another with --name".to_owned(),
            });
        }
        check_name(models, name)?;
        check_volume(models)?;
        let _awake = pomona_clocks::stay_awake();
        let path = partial_folder(models, name);
        fs::create_dir_all(&path).map_err(io_error(&path))?;
        let staging = Self { _lock: lock(&path, name)?, path };
        let result = pull(&staging);
        if result.as_ref().is_err_and(|error| !(is_resumable(error) && staging.has_weights())) {
            let _ = fs::remove_dir_all(&staging.path);
        }
        result
    }

    /// Removes everything but the named files.
    pub(super) fn retain(&self, keep: impl Fn(&str) -> bool) -> Result<(), PullError> {
        for entry in fs::read_dir(&self.path).map_err(io_error(&self.path))? {
            let entry = entry.map_err(io_error(&self.path))?;
            if !keep(&entry.file_name().to_string_lossy()) {
                crate::files::remove(&entry.path()).map_err(io_error(&entry.path()))?;
            }
        }
        Ok(())
    }

    fn has_weights(&self) -> bool {
        fs::read_dir(&self.path).into_iter().flatten().flatten().any(|entry| {
            let name = entry.file_name().to_string_lossy().into_owned();
            (is_safetensors(&name) || is_gguf(&name)) && length(&entry.path()) > 0
        })
    }
}

/// Locks a partial folder for as long as the returned file is open.
pub(super) fn lock(folder: &Path, name: &ModelName) -> Result<File, PullError> {
    let file = File::open(folder).map_err(io_error(folder))?;
    match file.try_lock() {
        Err(fs::TryLockError::WouldBlock) => Err(PullError::UnderWay(name.clone())),
        // Some network file systems have no locks.
        Ok(()) | Err(fs::TryLockError::Error(_)) => Ok(file),
    }
}

/// A full disk is freed at once, because it stops the coordinator.
pub(super) fn is_resumable(error: &PullError) -> bool {
    match error {
        PullError::Io { source, .. } | PullError::Store(StoreError::Io { source, .. }) => {
            !matches!(source.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
        }
        PullError::Store(_)
        | PullError::Collision(_)
        | PullError::NeedsOperator(_)
        | PullError::NotConfirmed(_)
        | PullError::Tokenizer(_)
        | PullError::Template { .. }
        | PullError::Unloadable(_)
        | PullError::Unsupported(_) => false,
        _ => true,
    }
}

/// Refuses to write beneath a rented machine's encrypted volume.
pub(super) fn check_volume(models: &Path) -> Result<(), PullError> {
    if vault::is_unmounted(models) { Err(PullError::Unmounted) } else { Ok(()) }
}

/// Refuses to write `bytes` that would fill the disk.
pub(super) fn check_disk(folder: &Path, bytes: u64) -> Result<(), PullError> {
    let need = bytes.saturating_add(DISK_RESERVE_BYTES.min(bytes / 10));
    match pomona_probe::disk_free(folder) {
        Some(free) if need > free => Err(PullError::NoDisk { need, free }),
        _ => Ok(()),
    }
}
