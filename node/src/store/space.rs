//! Measures the space for models.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use super::PARTIAL;

#[derive(Debug, Clone, Copy)]
pub(crate) struct Space {
    pub(crate) free_bytes: u64,
    /// Taken by partial downloads from other nodes.
    pub(crate) partial_bytes: u64,
}

impl Space {
    pub(super) fn of(models: &Path) -> Option<Self> {
        let entries = |folder: &Path| fs::read_dir(folder).into_iter().flatten().filter_map(Result::ok);
        let suffix = format!(".fetch{PARTIAL}");
        let folders = entries(models).filter(|entry| entry.file_name().to_string_lossy().ends_with(&suffix));
        // In blocks: files have their full length from the start, and are filled where chunks arrive.
        let used = |file: fs::DirEntry| file.metadata().map_or(0, |meta| meta.blocks() * 512);

        let partial_bytes = folders.flat_map(|folder| entries(&folder.path())).map(used).sum();
        Some(Self { free_bytes: pomona_probe::disk_free(models)?, partial_bytes })
    }
}
