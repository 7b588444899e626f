//! The folders of a machine that hold batch jobs' inputs and results, also those of its former clusters and coordinators.

use std::path::PathBuf;
use std::{fs, io};

use pomona_common::StateFolder;

use crate::host::installation::or_absent;

fn folders(state: &StateFolder) -> io::Result<Vec<PathBuf>> {
    let former = state.former_folders()?.into_iter().map(|former| former.blobs());
    Ok(former.filter(|folder| folder.exists()).chain([state.blobs()]).collect())
}

/// A read-only disk must not stop a start, and takes no new files either.
pub(crate) fn exclude_from_backups(state: &StateFolder) {
    let exclude = |folder: &PathBuf| pomona_store::backups::exclude_from_backups(folder);
    if let Err(error) = folders(state).and_then(|folders| folders.iter().try_for_each(exclude)) {
        tracing::warn!(%error, "cannot exclude batch jobs' files from backups");
    }
}

/// Deletes the files of a removed coordinator. A coordinator that has lost its state could hand nothing over, and keeps
/// what may be the last copy.
pub(crate) fn delete_of_removed(state: &StateFolder, is_lost: bool) -> io::Result<()> {
    if is_lost { Ok(()) } else { or_absent(fs::remove_dir_all(state.coordinator_blobs())) }
}

pub(crate) fn delete(state: &StateFolder) -> io::Result<()> {
    let delete = |folder: &PathBuf| or_absent(fs::remove_dir_all(folder));
    or_absent(folders(state).and_then(|folders| folders.iter().try_for_each(delete)))
}
