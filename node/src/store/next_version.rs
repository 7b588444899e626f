//! A model's next version waits in a folder beside the current one, until it is promoted or expires.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use pomona_common::model_versions::{ModelVersion, newest_distinct};
use pomona_common::{ModelName, durable};
use pomona_store::StoreError;

use super::record::{RECORD, recorded, set_history};
use crate::files;

/// Time after which the copy of an update that was never completed is deleted.
const COPY_LIFETIME: Duration = Duration::from_hours(24);
/// The same for a pull, which may wait for a machine to return to its cluster.
const PULL_LIFETIME: Duration = Duration::from_hours(168);

pub fn next_folder(models: &Path, name: &ModelName) -> PathBuf {
    models.join(name.next_version().as_folder())
}

/// Where the replaced version lies until the node's endpoint has switched.
fn replaced_folder(models: &Path, name: &ModelName) -> PathBuf {
    super::partial_folder(models, &name.next_version())
}

/// Whether the node may still answer with the old version, although the next one has left its folder.
pub fn is_being_promoted(models: &Path, name: &ModelName) -> bool {
    replaced_folder(models, name).exists()
}

pub(super) fn remove_replaced(models: &Path, name: &ModelName) -> Result<(), StoreError> {
    let replaced = replaced_folder(models, name);
    files::remove(&replaced).map_err(StoreError::io(&replaced))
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
    remove_replaced(models, name)?;
    // An older program may have pulled it without a sync.
    durable::sync_tree(&next_folder).map_err(StoreError::io(&next_folder))?;
    if place.exists() {
        durable::rename_unsynced(&place, &replaced_folder(models, name)).map_err(StoreError::io(&place))?;
    }
    durable::rename(&next_folder, &place).map_err(StoreError::io(&place))?;
    tracing::info!(model = %name, "updated the model");
    Ok(())
}

pub(super) fn has_expired(folder: &Path, version: &ModelVersion) -> bool {
    let lifetime = if version.replaces.is_empty() { COPY_LIFETIME } else { PULL_LIFETIME };
    let written = fs::metadata(folder.join(RECORD)).and_then(|meta| meta.modified());
    let now = std::time::UNIX_EPOCH + Duration::from_secs(pomona_clocks::settled_s());
    written.is_ok_and(|written| now.duration_since(written).is_ok_and(|age| age > lifetime))
}
