//! Unfinished downloads in the store: from the hub, of wheels, and from other nodes.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use pomona_common::{ModelName, durable};

use super::{PullError, io_error, is_safetensors, staging};
use crate::store::{ORIGIN, name_of_partial, next_folder, opens_other_spelling, partial_folder};

/// Levels of folders that a pull makes.
const MAX_DEPTH: u32 = 3;

/// Bytes on the disk of each model's partial downloads.
pub fn partial_downloads(models: &Path) -> BTreeMap<ModelName, u64> {
    let mut sizes = BTreeMap::new();
    for (name, folder) in folders(models) {
        *sizes.entry(name).or_default() += used_bytes(&folder, MAX_DEPTH);
    }
    sizes
}

/// Removes a model's partial downloads, and returns their bytes; `None` if there are none.
///
/// # Errors
/// The model is being pulled, or a folder cannot be removed.
pub fn remove_partial_downloads(models: &Path, name: &ModelName) -> Result<Option<u64>, PullError> {
    let own: Vec<PathBuf> =
        folders(models).filter_map(|(of, folder)| (of == *name).then_some(folder)).collect();
    let locks = own.iter().map(|folder| staging::lock(folder, name));
    let _locks = locks.collect::<Result<Vec<_>, _>>()?;
    let mut freed = None;
    for folder in &own {
        *freed.get_or_insert(0) += used_bytes(folder, MAX_DEPTH);
        fs::remove_dir_all(folder).map_err(io_error(folder))?;
    }
    Ok(freed)
}

/// Removes a stored model that has no partial download, and returns whether it was there. It leaves the store in one
/// step, so a failure never leaves half a model under its name.
///
/// # Errors
/// The folder cannot be renamed; nothing has changed then.
pub fn remove_stored(models: &Path, name: &ModelName) -> Result<bool, PullError> {
    let (folder, removed) = (models.join(name.as_folder()), partial_folder(models, name));
    if opens_other_spelling(&folder) {
        return Ok(false);
    }
    match durable::rename(&folder, &removed) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(false),
        renamed => renamed.map_err(io_error(&folder))?,
    }
    if let Err(error) = fs::remove_dir_all(&removed) {
        tracing::warn!(folder = %removed.display(), %error, "failed to delete the files of a removed model");
    }
    Ok(true)
}

/// Takes back a pulled next version. Weights from the hub stay as a partial download, which the next pull resumes.
///
/// # Errors
/// Its folder cannot be removed.
pub fn withdraw_next_version(models: &Path, name: &ModelName) -> Result<(), PullError> {
    let next = next_folder(models, name);
    let partial = partial_folder(models, name);
    // Converted weights are of no use to a download.
    let origin = fs::read_to_string(next.join(ORIGIN)).unwrap_or_default();
    let listed = origin.lines().filter_map(|line| line.rsplit(' ').next());
    for file in listed.filter(|file| is_safetensors(file)) {
        let _ = fs::create_dir_all(&partial)
            .and_then(|()| durable::rename(&next.join(file), &partial.join(file)));
    }
    fs::remove_dir_all(&next).map_err(io_error(&next))
}

fn folders(models: &Path) -> impl Iterator<Item = (ModelName, PathBuf)> {
    let entries = fs::read_dir(models).into_iter().flatten().flatten();
    let folders = entries.filter(|entry| entry.path().is_dir());
    folders.filter_map(|entry| Some((name_of_partial(entry.file_name().to_str()?)?, entry.path())))
}

/// Counts blocks, because copies from other nodes are sparse.
fn used_bytes(folder: &Path, depth: u32) -> u64 {
    let used = |entry: fs::DirEntry| match entry.metadata() {
        Ok(meta) if meta.is_dir() && depth > 0 => used_bytes(&entry.path(), depth - 1),
        Ok(meta) => meta.blocks() * 512,
        Err(_) => 0,
    };
    fs::read_dir(folder).into_iter().flatten().flatten().map(used).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_withdrawn_version_leaves_only_the_weights_that_were_downloaded() {
        let name = "o/m".parse().unwrap();
        for (origin, kept) in [("ab config.json\ncd model.safetensors\n", 1), ("cd model.gguf\n", 0), ("", 0)]
        {
            let models = tempfile::tempdir().unwrap();
            let next = next_folder(models.path(), &name);
            fs::create_dir(&next).unwrap();
            for (file, text) in [("config.json", "{}"), ("model.safetensors", "w"), (ORIGIN, origin)] {
                fs::write(next.join(file), text).unwrap();
            }
            withdraw_next_version(models.path(), &name).unwrap();
            let left = fs::read_dir(partial_folder(models.path(), &name));
            assert_eq!((next.exists(), left.map_or(0, Iterator::count)), (false, kept));
        }
    }
}
