//! The files of a tower, held open from the model's load on. The tower is read at the first image and again after idle
//! times, when an update may have put another version at their path.

use std::collections::HashMap;

use mlx_rs::Array;
use pomona_store::VisionFolder;
use pomona_store::vision::tensor_name;

use super::held_file::HeldFile;
use crate::models::loader::LoadError;

/// A checked tower with its open files. Clones share them.
#[derive(Debug, Clone)]
pub struct TowerSource {
    pub folder: VisionFolder,
    files: Vec<HeldFile>,
}

impl TowerSource {
    /// # Errors
    /// A file cannot be opened.
    pub fn open(folder: VisionFolder) -> Result<Self, LoadError> {
        let files: Result<_, _> = folder.files.iter().map(|path| HeldFile::open(path)).collect();
        Ok(Self { files: files?, folder })
    }

    /// The tower's tensors, unread.
    pub(super) fn tensors(&self) -> Result<HashMap<String, Array>, LoadError> {
        let mut tensors = HashMap::new();
        for file in &self.files {
            let all = file.tensors()?.into_iter();
            tensors.extend(all.filter_map(|(name, tensor)| Some((tensor_name(&name)?, tensor))));
        }
        Ok(tensors)
    }

    pub(super) fn check_unchanged(&self) -> Result<(), LoadError> {
        self.files.iter().try_for_each(HeldFile::check_unchanged)
    }
}
