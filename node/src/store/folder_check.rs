//! Checks whether this process can use the store's folder. A command cannot tell: macOS lets Terminal read an external
//! disk, and denies it to a service.

use std::path::Path;
use std::{fs, io};

use pomona_common::protocol::folder_problem::FolderProblem;
use pomona_store::links::DanglingLink;

pub(super) fn problem_of(models: &Path) -> Option<FolderProblem> {
    let error = fs::read_dir(models).err()?;
    let text = |path: &Path| path.display().to_string();

    if error.kind() == io::ErrorKind::NotFound {
        // Without a link, the next pull or copy makes the folder.
        let DanglingLink { link, target } = DanglingLink::on_path(models)?;
        return Some(FolderProblem::Missing { link: text(&link), target: text(&target) });
    }
    let folder = fs::read_link(models).unwrap_or_else(|_| models.to_owned());
    Some(FolderProblem::Unreadable { folder: text(&folder), error: error.to_string() })
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn only_a_folder_that_cannot_be_made_or_read_is_a_problem() -> io::Result<()> {
        let home = tempfile::tempdir()?;
        let (models, disk) = (home.path().join("models"), home.path().join("Backpack"));
        assert_eq!(problem_of(&models), None);

        std::os::unix::fs::symlink(&disk, &models)?;
        assert_matches!(problem_of(&models), Some(FolderProblem::Missing { target, .. }) if target.ends_with("Backpack")
        );

        fs::write(&disk, "")?;
        assert_matches!(problem_of(&models), Some(FolderProblem::Unreadable { folder, .. }) if folder.ends_with("Backpack")
        );

        fs::remove_file(&disk)?;
        fs::create_dir(&disk)?;
        assert_eq!(problem_of(&models), None);
        Ok(())
    }
}
