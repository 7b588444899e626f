//! A disk that loses what was not synced. A preloaded library notes the syncs, so it needs no root.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;

pub struct Disk(tempfile::TempDir);

impl Disk {
    /// Compiles the library, which works on Linux only.
    pub fn build() -> Self {
        let disk = Self(tempfile::tempdir().unwrap());
        let mut compiler = Command::new("cc");
        compiler.args(["-shared", "-fPIC", "-o"]).arg(disk.path("syncs.so"));
        compiler.arg(crate::root().join("tests/src/power_cut/syncs.c"));
        assert!(compiler.status().unwrap().success());
        disk
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// The variables that have a process's syncs noted.
    pub fn variables(&self) -> [(&'static str, String); 2] {
        let variables = [("LD_PRELOAD", "syncs.so"), ("SYNCS", "log")];
        variables.map(|(name, file)| (name, self.path(file).display().to_string()))
    }

    pub fn watch<'a>(&self, command: &'a mut Command) -> &'a mut Command {
        command.envs(self.variables())
    }

    /// Empties the files below a folder whose contents were not synced. Their names stay, as a journal keeps them.
    pub fn lose_contents(&self, folder: &Path) {
        let synced = self.synced();
        for path in below(folder) {
            if lacks_contents(&synced, &path) {
                fs::write(path, "").unwrap();
            }
        }
    }

    /// Empties only the files that were never synced, for folders whose databases may have grown since their last sync.
    pub fn lose_unsynced_files(&self, folder: &Path) {
        let synced = self.synced();
        for path in below(folder) {
            let meta = path.symlink_metadata().unwrap();
            let file = format!("f {} ", meta.ino());
            if meta.is_file() && !synced.iter().any(|line| line.starts_with(&file)) {
                fs::write(path, "").unwrap();
            }
        }
    }

    /// What a power cut may take of a file or folder: its name, or the names or contents below it.
    pub fn at_risk(&self, path: &Path) -> Vec<PathBuf> {
        let synced = self.synced();
        let is_at_risk = |path: &PathBuf| {
            let (inode, name) = (path.symlink_metadata().unwrap().ino(), path.file_name().unwrap());
            !synced.contains(&format!("d {inode} {}", name.display())) || lacks_contents(&synced, path)
        };
        below(path).into_iter().filter(is_at_risk).collect()
    }

    fn synced(&self) -> BTreeSet<String> {
        let log = fs::read_to_string(self.path("log")).unwrap_or_default();
        log.lines().map(str::to_owned).collect()
    }
}

fn lacks_contents(synced: &BTreeSet<String>, path: &Path) -> bool {
    let meta = path.symlink_metadata().unwrap();
    meta.is_file() && !synced.contains(&format!("f {} {}", meta.ino(), meta.len()))
}

/// A path and all below it.
fn below(path: &Path) -> Vec<PathBuf> {
    let mut paths = vec![path.to_owned()];
    if path.symlink_metadata().unwrap().is_dir() {
        paths.extend(fs::read_dir(path).unwrap().flat_map(|entry| below(&entry.unwrap().path())));
    }
    paths
}
