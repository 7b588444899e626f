//! The tree that `install.sh` makes below a prefix: the programs' folder, and the files that its list names.
//!
//! An update stages two more such trees beside the programs, `new` and `old`. Only renames move between them, and the
//! programs' folder moves last, so the folders show how far a killed update came. The command `pomona` exists throughout,
//! where the file system can exchange two folders.

use std::collections::BTreeSet;
use std::fs::{self, File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use pomona_common::durable;
use rustix::fs::{CWD, RenameFlags, renameat_with};

use crate::host::root;

const PROGRAMS: &str = "libexec/pomona";
const LIST: &str = "libexec/pomona/installed.txt";
const WORK: &str = "libexec/pomona-update";
const COMMAND: &str = "bin/pomona";
/// Among the old programs while they change places with the new ones: nothing else tells the two folders apart.
const OLD_MARKER: &str = "libexec/pomona/being-replaced";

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

    /// The installation of this program, or one where `install.sh` installs by default.
    pub(crate) fn usual() -> Option<Self> {
        let home = std::env::var_os("HOME").map(|home| PathBuf::from(home).join(".local"));
        Self::of_this_program().or_else(|| Self::at(&home?)).or_else(|| Self::at(&root::join("usr/local")))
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

    /// The record of an update that has begun.
    pub(crate) fn journal(&self) -> PathBuf {
        self.work().join("journal.json")
    }

    /// Whether an update was killed, or has failed too late to be undone.
    pub(crate) fn has_unfinished_update(&self) -> bool {
        self.journal().exists() && self.lock().is_ok()
    }

    /// The tree that an update is about to install.
    pub(crate) fn staged(&self) -> Self {
        Self { prefix: self.work().join("new") }
    }

    /// The tree that an update has replaced.
    pub(crate) fn previous(&self) -> PathBuf {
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

    /// Whether the staged programs are in place, and the previous ones are kept. Call [`Self::settle`] first.
    pub(crate) fn is_replaced(&self) -> bool {
        self.programs().exists() && self.previous().join(PROGRAMS).exists()
    }

    /// Swaps in the staged tree, which has to be on the disk.
    pub(crate) fn replace(&self) -> io::Result<()> {
        let (staged, previous) = (self.staged().prefix, self.previous());
        let mut folders = ChangedFolders::default();
        folders.move_files(&self.prefix, &previous, Some(COMMAND))?;
        folders.move_files(&staged, &self.prefix, None)?;

        durable::write(&self.prefix.join(OLD_MARKER), "")?;
        if folders.exchange(&self.prefix, &staged).is_err() {
            folders.move_entry(&self.prefix, &previous, PROGRAMS)?;
            folders.move_entry(&staged, &self.prefix, PROGRAMS)?;
        }

        self.settle()?;
        folders.sync()
    }

    /// Undoes as much of [`Self::replace`] as was done.
    pub(crate) fn put_back(&self) -> io::Result<()> {
        let (staged, previous) = (self.staged().prefix, self.previous());
        let mut folders = ChangedFolders::default();
        self.settle()?;

        if self.is_replaced() {
            folders.move_files(&self.prefix, &staged, Some(COMMAND))?;
            durable::write(&previous.join(OLD_MARKER), "")?;
            folders.move_entry(&previous, &staged, PROGRAMS)?;
            if folders.exchange(&self.prefix, &staged).is_err() {
                self.settle()?;
                folders.move_entry(&self.prefix, &staged, PROGRAMS)?;
            }
        }
        folders.move_entry(&previous, &self.prefix, PROGRAMS)?;
        folders.move_files(&previous, &self.prefix, None)?;

        self.settle()?;
        folders.sync()
    }

    /// Moves old programs that an exchange has left in the staged tree to the previous one.
    pub(crate) fn settle(&self) -> io::Result<()> {
        let (staged, previous) = (self.staged().prefix, self.previous());
        if staged.join(OLD_MARKER).exists() {
            let mut folders = ChangedFolders::default();
            folders.move_entry(&staged, &previous, PROGRAMS)?;
            folders.sync()?;
        }

        [&previous, &self.prefix]
            .into_iter()
            .try_for_each(|tree| or_absent(fs::remove_file(tree.join(OLD_MARKER))))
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

/// The folders that moves between trees have changed. They are synced after the last move: a sync in between would
/// leave the disk with half a tree for a while.
#[derive(Default)]
struct ChangedFolders(BTreeSet<PathBuf>);

impl ChangedFolders {
    /// Moves the listed files that the tree `from` still has. The file `staying` is linked instead, where that works.
    fn move_files(&mut self, from: &Path, to: &Path, staying: Option<&str>) -> io::Result<()> {
        for name in listed(from).or_else(|| listed(to)).unwrap_or_default().lines() {
            if staying != Some(name) || self.link(from, to, name).is_err() {
                self.move_entry(from, to, name)?;
            }
        }
        Ok(())
    }

    fn move_entry(&mut self, from: &Path, to: &Path, name: &str) -> io::Result<()> {
        if from.join(name).symlink_metadata().is_err() {
            return Ok(());
        }
        durable::rename_unsynced(&from.join(name), &self.prepare(from, to, name)?)
    }

    fn link(&mut self, from: &Path, to: &Path, name: &str) -> io::Result<()> {
        let (source, target) = (from.join(name), self.prepare(from, to, name)?);
        or_absent(fs::remove_file(&target))?;

        match fs::read_link(&source) {
            Ok(program) => std::os::unix::fs::symlink(program, target),
            Err(_) => fs::hard_link(source, target),
        }
    }

    /// Exchanges the programs of two trees in one step.
    fn exchange(&mut self, one: &Path, other: &Path) -> io::Result<()> {
        let target = self.prepare(one, other, PROGRAMS)?;
        Ok(renameat_with(CWD, one.join(PROGRAMS), CWD, target, RenameFlags::EXCHANGE)?)
    }

    /// Creates the folder of an entry in the tree `to`, and returns the entry's path there.
    fn prepare(&mut self, from: &Path, to: &Path, name: &str) -> io::Result<PathBuf> {
        let target = to.join(name);
        fs::create_dir_all(target.parent().unwrap_or(to))?;

        for folder in Path::new(name).ancestors().skip(1) {
            self.0.extend([from.join(folder), to.join(folder)]);
        }
        Ok(target)
    }

    fn sync(self) -> io::Result<()> {
        self.0.iter().try_for_each(|folder| or_absent(durable::sync(folder)))
    }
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
    fn a_kill_on_either_side_of_the_exchange_leaves_a_command_and_a_way_back() {
        for is_exchanged in [false, true] {
            let folder = tempfile::tempdir().unwrap();
            let installation = staged_update(folder.path());
            let (prefix, staged) = (&installation.prefix, installation.staged().prefix);
            let mut folders = ChangedFolders::default();
            folders.move_files(prefix, &installation.previous(), Some(COMMAND)).unwrap();
            assert!(prefix.join(COMMAND).exists());

            folders.move_files(&staged, prefix, None).unwrap();
            fs::write(prefix.join(OLD_MARKER), "").unwrap();
            if is_exchanged {
                folders.exchange(prefix, &staged).unwrap();
            }

            installation.settle().unwrap();
            assert_eq!(installation.is_replaced(), is_exchanged);
            installation.put_back().unwrap();
            assert_eq!(contents(prefix)[..3], ["old"; 3]);
            assert!(!prefix.join(OLD_MARKER).exists());
        }
    }

    #[test]
    fn an_update_is_unfinished_once_its_process_has_ended() {
        let folder = tempfile::tempdir().unwrap();
        let installation = staged_update(folder.path());
        fs::write(installation.journal(), "{}").unwrap();

        let lock = installation.lock().unwrap();
        assert!(!installation.has_unfinished_update());
        drop(lock);
        assert!(installation.has_unfinished_update());
    }

    #[test]
    fn only_one_update_runs_at_a_time() {
        let folder = tempfile::tempdir().unwrap();
        let installation = staged_update(folder.path());
        let _first = installation.lock().unwrap();
        assert!(installation.lock().unwrap_err().to_string().contains("another update"));
    }
}
