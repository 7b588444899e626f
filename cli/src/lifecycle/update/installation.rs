//! The tree that `install.sh` makes below a prefix: the programs' folder, and the files that its list names.
//!
//! An update stages two more such trees beside the programs, `new` and `old`. Only renames move between them, and the
//! programs' folder moves last, so the folders show how far a killed update came.

use std::collections::BTreeSet;
use std::fs::{self, File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use pomona_common::durable;

const PROGRAMS: &str = "libexec/pomona";
const LIST: &str = "libexec/pomona/installed.txt";
const WORK: &str = "libexec/pomona-update";

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Installation {
    pub(crate) prefix: PathBuf,
}

impl Installation {
    pub(crate) fn at(prefix: &Path) -> Option<Self> {
        let prefix = fs::canonicalize(prefix).ok()?;
        (prefix.join(LIST).is_file() || prefix.join(WORK).is_dir()).then_some(Self { prefix })
    }

    /// As [`Self::at`], for a prefix that the user named.
    pub(crate) fn given(prefix: &Path) -> anyhow::Result<Self> {
        Self::at(prefix).with_context(|| {
            format!("install.sh has installed nothing in {}: check --prefix", prefix.display())
        })
    }

    pub(crate) fn of_program(program: &Path) -> Option<Self> {
        let program = fs::canonicalize(program).unwrap_or_else(|_| program.to_owned());
        let places = [("libexec/pomona/pomona", 3), ("bin/pomona", 2)];
        let (_, depth) = places.into_iter().find(|(place, _)| program.ends_with(place))?;
        Self::at(program.ancestors().nth(depth)?)
    }

    pub(crate) fn of_this_program() -> Option<Self> {
        Self::of_program(&std::env::current_exe().ok()?)
    }

    pub(crate) fn programs(&self) -> PathBuf {
        self.prefix.join(PROGRAMS)
    }

    pub(crate) fn pomona(&self) -> PathBuf {
        self.programs().join("pomona")
    }

    /// The folder of an update's own files.
    pub(crate) fn work(&self) -> PathBuf {
        self.prefix.join(WORK)
    }

    /// The tree that an update is about to install.
    pub(crate) fn staged(&self) -> Self {
        Self { prefix: self.work().join("new") }
    }

    /// The tree that an update has replaced.
    pub(super) fn previous(&self) -> PathBuf {
        self.work().join("old")
    }

    /// Excludes other updates and uninstalls until the file is dropped.
    pub(crate) fn lock(&self) -> anyhow::Result<File> {
        let folder = self.prefix.join("libexec");
        let file = File::open(&folder).with_context(|| format!("cannot open {}", folder.display()))?;
        match file.try_lock() {
            Ok(()) => Ok(file),
            Err(TryLockError::WouldBlock) => {
                bail!("another update or uninstall is running on this machine: wait until it ends")
            }
            Err(TryLockError::Error(error)) => {
                Err(error).with_context(|| format!("cannot lock {}", folder.display()))
            }
        }
    }

    /// Whether the staged programs are in place, and the previous ones are kept.
    pub(crate) fn is_replaced(&self) -> bool {
        self.programs().exists() && self.previous().join(PROGRAMS).exists()
    }

    /// Swaps in the staged tree, which has to be on the disk.
    pub(crate) fn replace(&self) -> io::Result<()> {
        let mut folders = move_tree(&self.prefix, &self.previous())?;
        folders.extend(move_tree(&self.staged().prefix, &self.prefix)?);
        folders.iter().try_for_each(|folder| durable::sync(folder))
    }

    /// Undoes as much of [`Self::replace`] as was done.
    pub(crate) fn put_back(&self) -> io::Result<()> {
        let mut folders = match self.is_replaced() {
            true => move_tree(&self.prefix, &self.staged().prefix)?,
            false => BTreeSet::new(),
        };
        folders.extend(move_tree(&self.previous(), &self.prefix)?);
        folders.iter().try_for_each(|folder| durable::sync(folder))
    }

    pub(crate) fn remove(&self) -> io::Result<()> {
        for file in listed(&self.prefix).unwrap_or_default().lines() {
            or_absent(fs::remove_file(self.prefix.join(file)))?;
        }
        for folder in [self.prefix.join("share/doc/pomona"), self.work(), self.programs()] {
            or_absent(fs::remove_dir_all(folder))?;
        }
        Ok(())
    }
}

/// Counts a missing file as success.
pub(crate) fn or_absent(outcome: io::Result<()>) -> io::Result<()> {
    match outcome {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        outcome => outcome,
    }
}

fn listed(prefix: &Path) -> Option<String> {
    fs::read_to_string(prefix.join(LIST)).ok()
}

/// Moves what `from` still has of a tree, and returns the changed folders. The caller syncs them after its last move:
/// a sync in between would leave the disk without programs for a while.
fn move_tree(from: &Path, to: &Path) -> io::Result<BTreeSet<PathBuf>> {
    let mut folders = BTreeSet::new();
    let files = listed(from).or_else(|| listed(to)).unwrap_or_default();
    for name in files.lines().chain([PROGRAMS]) {
        let (source, target) = (from.join(name), to.join(name));
        if source.symlink_metadata().is_ok() {
            fs::create_dir_all(target.parent().unwrap_or(to))?;
            durable::rename_unsynced(&source, &target)?;
            for folder in Path::new(name).ancestors().skip(1) {
                folders.extend([from.join(folder), to.join(folder)]);
            }
        }
    }
    Ok(folders)
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILES: [&str; 4] = ["bin/pomona", "libexec/pomona/pomona", "share/old", "share/new"];

    fn write_tree(prefix: &Path, version: &str) {
        let own = format!("share/{version}");
        for name in [FILES[0], FILES[1], own.as_str()] {
            fs::create_dir_all(prefix.join(name).parent().unwrap()).unwrap();
            fs::write(prefix.join(name), version).unwrap();
        }
        fs::write(prefix.join(LIST), format!("bin/pomona\n{own}\n")).unwrap();
    }

    fn staged_update(prefix: &Path) -> Installation {
        write_tree(prefix, "old");
        let installation = Installation::at(prefix).unwrap();
        write_tree(&installation.staged().prefix, "new");
        installation
    }

    fn contents(prefix: &Path) -> [String; 4] {
        FILES.map(|name| fs::read_to_string(prefix.join(name)).unwrap_or_default())
    }

    #[test]
    fn a_replaced_tree_is_put_back_whole() {
        let folder = tempfile::tempdir().unwrap();
        let installation = staged_update(folder.path());
        installation.replace().unwrap();
        assert!(installation.is_replaced());
        assert_eq!(contents(folder.path()), ["new", "new", "", "new"]);
        for _ in 0..2 {
            installation.put_back().unwrap();
            assert_eq!(contents(folder.path()), ["old", "old", "old", ""]);
        }
    }

    #[test]
    fn a_replacement_that_was_cut_is_found_and_put_back() {
        for renames in 0..=3 {
            let folder = tempfile::tempdir().unwrap();
            let installation = staged_update(folder.path());
            for name in ["bin/pomona", "share/old", PROGRAMS].into_iter().take(renames) {
                let target = installation.previous().join(name);
                fs::create_dir_all(target.parent().unwrap()).unwrap();
                durable::rename(&folder.path().join(name), &target).unwrap();
            }
            let found = Installation::of_program(&installation.pomona()).unwrap();
            assert!(!found.is_replaced());
            found.put_back().unwrap();
            assert_eq!(contents(folder.path()), ["old", "old", "old", ""], "{renames}");
        }
    }

    #[test]
    fn only_one_update_runs_at_a_time() {
        let folder = tempfile::tempdir().unwrap();
        let installation = staged_update(folder.path());
        let _first = installation.lock().unwrap();
        assert!(installation.lock().unwrap_err().to_string().contains("another update"));
    }
}
