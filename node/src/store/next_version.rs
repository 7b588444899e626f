//! A model's next version waits in a folder beside the current one, until it is promoted or expires.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use pomona_common::ModelName;
use pomona_common::model_versions::{ModelVersion, newest_distinct};
use pomona_store::StoreError;

use super::record::{RECORD, recorded, set_history};
use crate::files;

/// Time after which the copy of an update that was never completed is deleted.
const COPY_LIFETIME: Duration = Duration::from_secs(24 * 3600);
/// The same for a pull, which may wait for a machine to return to its cluster.
const PULL_LIFETIME: Duration = Duration::from_secs(7 * 24 * 3600);

pub fn next_folder(models: &Path, name: &ModelName) -> PathBuf {
    models.join(name.next_version().as_folder())
}

/// Makes the next version the current one. After a crash in between only the next one is left, and is promoted again.
pub(super) fn promote(models: &Path, name: &ModelName) -> Result<(), StoreError> {
    let (next_folder, place) = (next_folder(models, name), models.join(name.as_folder()));
    let Some(next) = recorded(&next_folder, name) else {
        return Ok(());
    };
    if let Some(current) = recorded(&place, name) {
        let earlier = next.replaces.iter().cloned().chain([current.record.digests]);
        let replaces = newest_distinct(earlier.chain(current.replaces));
        let created_s = next.record.created_s;
        set_history(&next_folder, next, created_s, replaces)?;
    }
    let discarded = super::partial_folder(models, &name.next_version());
    files::remove(&discarded).map_err(StoreError::io(&discarded))?;
    if place.exists() {
        fs::rename(&place, &discarded).map_err(StoreError::io(&place))?;
    }
    fs::rename(&next_folder, &place).map_err(StoreError::io(&place))?;
    tracing::info!(model = %name, "updated the model");
    files::remove(&discarded).map_err(StoreError::io(&discarded))
}

pub(super) fn has_expired(folder: &Path, version: &ModelVersion) -> bool {
    let lifetime = match version.replaces.is_empty() {
        true => COPY_LIFETIME,
        false => PULL_LIFETIME,
    };
    let written = fs::metadata(folder.join(RECORD)).and_then(|meta| meta.modified());
    written.is_ok_and(|written| written.elapsed().is_ok_and(|age| age > lifetime))
}
