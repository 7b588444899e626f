//! A vision tower that is published beside a model's weights, as in OptiQ's conversions.
//!
//! It is stored as one more shard. So it is copied with the model, and equal digests always mean equal towers.

use std::fs;
use std::path::Path;

use pomona_store::{ModelFolder, TensorFile, vision_spec};

use super::{PullError, io_error};

/// Its name in a stored folder.
pub(super) const FILE: &str = "model-tower.safetensors";
/// Its paths in a repository, the newer layout first.
pub(super) const PUBLISHED: [&str; 2] = ["optiq/optiq_vision.safetensors", "optiq_vision.safetensors"];

/// The path of the tower among a model's files.
pub(super) fn published(exists: impl Fn(&str) -> bool) -> Option<&'static str> {
    PUBLISHED.into_iter().find(|path| exists(path))
}

pub(super) fn is_published(path: &str) -> bool {
    PUBLISHED.contains(&path)
}

/// Removes a tower that is damaged, repeats other shards or is of an unknown family. The model still answers text.
pub(super) fn remove_if_unusable(folder: &Path) -> Result<(), PullError> {
    let path = folder.join(FILE);
    if !path.exists() || is_usable(folder, &path) {
        return Ok(());
    }
    tracing::warn!("the model's separate vision tower cannot be used, and is left out");
    fs::remove_file(&path).map_err(io_error(&path))
}

fn is_usable(folder: &Path, path: &Path) -> bool {
    // A folder lists only the tensors for text, and the decoder would refuse unknown ones.
    let has_text = |file: &TensorFile| file.path == path && !file.tensors.is_empty();
    ModelFolder::open(folder).is_ok_and(|model| !model.files.iter().any(has_text))
        && matches!(vision_spec(folder), Ok(Some(_)))
}
