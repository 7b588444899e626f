//! Small files that are written atomically, and readable by their owner only. Changes leave the runtime's thread.

use std::fs;
use std::io;
use std::path::Path;

use pomona_common::durable;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::blocking::in_place;

/// Removes a file or folder that may not be there.
pub(crate) fn remove(path: &Path) -> io::Result<()> {
    let removed = in_place(|| if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) });
    removed.or_else(|error| match error.kind() {
        io::ErrorKind::NotFound => Ok(()),
        _ => Err(error),
    })
}

/// Writes a value as JSON, whole or not at all.
pub(crate) fn write_json(path: &Path, value: &impl Serialize) -> io::Result<()> {
    in_place(|| durable::write(path, serde_json::to_string(value)?))
}

/// The same without `fsync`, for a file that may change every second and means nothing after a restart.
pub(crate) fn write_json_unsynced(path: &Path, value: &impl Serialize) -> io::Result<()> {
    in_place(|| durable::write_unsynced(path, serde_json::to_vec(value)?))
}

/// Reads such a value. A missing or damaged one is the default: coordinators send it again.
///
/// # Errors
/// The file is there and cannot be read.
pub(crate) fn read_json<T: DeserializeOwned + Default>(path: &Path) -> io::Result<T> {
    match fs::read(path) {
        Ok(text) => Ok(serde_json::from_slice(&text).unwrap_or_else(|error| {
            tracing::warn!(%error, path = %path.display(), "ignoring a corrupt state file; coordinators will send its contents again");
            T::default()
        })),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(T::default()),
        Err(error) => Err(error),
    }
}
