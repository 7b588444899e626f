//! Symbolic links that lead nowhere, as those to a disk that is not mounted do.

use std::path::{Path, PathBuf};
use std::{fs, io};

/// Entries of a store that are examined.
const MAX_ENTRIES: usize = 4096;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{link} links to {target}, which is not there: {}", Self::REMEDY)]
pub struct DanglingLink {
    pub link: PathBuf,
    pub target: PathBuf,
}

impl DanglingLink {
    pub const REMEDY: &str = "connect its disk, or remove the link";

    /// Finds such a link at a path, or among the folders above it.
    pub fn on_path(path: &Path) -> Option<Self> {
        let mut missing = path.ancestors().take_while(|path| !path.exists());
        missing.find_map(|link| {
            // A final slash would follow the link.
            let link = link.components().as_path();
            Some(Self { target: fs::read_link(link).ok()?, link: link.to_owned() })
        })
    }

    /// Finds the link that hides a store, or those that hide single models.
    pub fn in_store(models: &Path) -> Vec<Self> {
        let entries = fs::read_dir(models).into_iter().flatten().flatten();
        let paths = entries.take(MAX_ENTRIES).map(|entry| entry.path());
        let mut paths: Vec<PathBuf> = paths.chain([models.to_owned()]).collect();
        paths.sort();
        paths.iter().filter_map(|path| Self::on_path(path)).collect()
    }
}

/// As [`fs::create_dir_all`], which reports a dangling link as "File exists".
///
/// # Errors
/// The link, or the system's reason.
pub fn create_folder(path: &Path) -> io::Result<()> {
    fs::create_dir_all(path).map_err(|error| DanglingLink::on_path(path).map_or(error, io::Error::other))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn a_link_to_a_missing_disk_is_named_until_the_disk_is_back() -> io::Result<()> {
        for link in ["state", "state/node", "state/node/models"] {
            let home = tempfile::tempdir()?;
            let (link, target) = (home.path().join(link), home.path().join("Backpack/pomona"));
            let models = home.path().join("state/node/models/");
            fs::create_dir_all(link.parent().unwrap())?;
            symlink(&target, &link)?;
            let dangling = DanglingLink { link, target };
            assert_eq!(create_folder(&models).unwrap_err().to_string(), dangling.to_string());
            assert_eq!(DanglingLink::in_store(&models), std::slice::from_ref(&dangling));

            fs::create_dir_all(&dangling.target)?;
            create_folder(&models)?;
            assert_eq!(DanglingLink::in_store(&models), []);
            symlink(home.path().join("Other/m"), models.join("m"))?;
            assert_eq!(DanglingLink::in_store(&models)[0].link, models.join("m"));
        }
        Ok(())
    }
}
