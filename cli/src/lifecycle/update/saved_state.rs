//! A copy of the stopped machine's state, from before an update.

use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, BufRead, BufReader};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use anyhow::ensure;
use pomona_common::{StateFolder, durable};
use pomona_coordinator::LogPosition;

use crate::host::installation::or_absent;
use crate::lifecycle::backup;
use crate::lifecycle::update::decide::Logs;

/// Left free for logs and databases.
const SPARE_BYTES: u64 = 64 << 20;

pub(super) fn require_space(folder: &Path, bytes: u64) -> anyhow::Result<()> {
    let needed = bytes.saturating_add(SPARE_BYTES);
    let free = pomona_node::disk_free(folder).unwrap_or(u64::MAX);
    ensure!(
        free >= needed,
        "the disk of {} has {} MiB free, and the update needs {} MiB, so nothing was changed: free some space, \
         for example with `pomona cache clear`",
        folder.display(),
        free >> 20,
        needed >> 20
    );
    Ok(())
}

pub(super) fn bytes(state: &Path) -> io::Result<u64> {
    let size = |name: &PathBuf| fs::metadata(state.join(name)).map_or(0, |file| file.len());
    Ok(names(state)?.iter().map(size).sum())
}

/// Whether a coordinator has its databases open. It closes them a moment after it has withdrawn its settings.
pub(super) fn is_in_use(state: &Path) -> bool {
    let is_locked = |file: File| matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock));
    let databases = backup::databases(&StateFolder::new(state));
    databases.iter().filter_map(|path| File::open(path).ok()).any(is_locked)
}

pub(super) fn save(state: &Path) -> io::Result<()> {
    discard(state)?;
    let saved = StateFolder::new(state).before_update();
    for name in names(state)? {
        overwrite(&state.join(&name), &saved.join(name))?;
    }
    or_absent(durable::sync(&saved).and_then(|()| durable::sync(state)))
}

pub(super) fn restore(state: &Path) -> io::Result<()> {
    restore_from(&StateFolder::new(state).before_update(), state)
}

/// Rewrites only the files that differ, and in place: a coordinator whose log has another inode takes itself for a
/// restored backup.
pub(super) fn restore_from(saved: &Path, state: &Path) -> io::Result<()> {
    if !saved.exists() {
        return Ok(());
    }
    let kept = names(saved)?;
    for name in names(state)?.difference(&kept) {
        fs::remove_file(state.join(name))?;
    }
    for name in kept {
        let (from, to) = (saved.join(&name), state.join(name));
        if !is_same_file(&from, &to) {
            overwrite(&from, &to)?;
        }
    }
    Ok(())
}

pub(crate) fn discard(state: &Path) -> io::Result<()> {
    or_absent(fs::remove_dir_all(StateFolder::new(state).before_update()))
}

pub(super) fn logs(state: &Path) -> Logs {
    let folder = StateFolder::new(state);
    let (saved, present) = (StateFolder::new(folder.before_update()).raft_log(), folder.raft_log());
    // From a copy, since opening a database changes its bytes.
    let position = |log: &Path| {
        let copy = tempfile::NamedTempFile::new_in(state).ok()?;
        overwrite(log, copy.path()).ok()?;
        LogPosition::read(copy.path())
    };
    Logs {
        same_bytes: is_same_file(&saved, &present) || !(saved.exists() || present.exists()),
        saved: position(&saved),
        present: position(&present),
    }
}

/// False if either file cannot be read.
pub(super) fn is_same_file(one: &Path, other: &Path) -> bool {
    let compare = || -> io::Result<bool> {
        let (mut one, mut other) = (BufReader::new(File::open(one)?), BufReader::new(File::open(other)?));
        loop {
            let (left, right) = (one.fill_buf()?, other.fill_buf()?);
            let length = left.len().min(right.len());
            if length == 0 || left[..length] != right[..length] {
                return Ok(left.is_empty() && right.is_empty());
            }
            one.consume(length);
            other.consume(length);
        }
    };
    compare().unwrap_or(false)
}

/// The files that are saved, relative to `root`.
fn names(root: &Path) -> io::Result<BTreeSet<PathBuf>> {
    let state = StateFolder::new(root);
    let mut paths = Vec::new();
    for folder in [state.authority(), state.membership()] {
        paths.extend(backup::files(&folder)?);
    }
    // Saved without their subfolders: those have models, caches, and records that other machines may have read.
    for folder in [state.coordinator(), state.node()] {
        if folder.is_dir() {
            for entry in fs::read_dir(folder)? {
                paths.push(entry?.path());
            }
        }
    }
    let files = paths.iter().filter(|path| path.is_file());
    Ok(files.filter_map(|path| path.strip_prefix(root).ok()).map(Path::to_owned).collect())
}

fn overwrite(from: &Path, to: &Path) -> io::Result<()> {
    let mut source = File::open(from)?;
    if let Some(folder) = to.parent() {
        fs::create_dir_all(folder)?;
    }
    let mut target = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(to)?;
    io::copy(&mut source, &mut target)?;
    to.ancestors().take(2).try_for_each(durable::sync)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    const LOG: &str = "coordinator/log.redb";

    #[test]
    fn the_state_returns_in_place_and_models_are_left_alone() {
        let folder = tempfile::tempdir().unwrap();
        let state = folder.path();
        let write = |name: &str, text: &str| {
            fs::create_dir_all(state.join(name).parent().unwrap()).unwrap();
            fs::write(state.join(name), text).unwrap();
        };
        let names = [LOG, "node/membership/node", "node/models/a/weights", "cluster/added"];
        for name in &names[..3] {
            write(name, "old");
        }
        let inode = || fs::metadata(state.join(LOG)).unwrap().ino();
        let before = inode();
        save(state).unwrap();
        assert!(logs(state).same_bytes && !state.join("before-update").join("node/models").exists());
        for name in names {
            write(name, "older");
        }
        assert!(!logs(state).same_bytes);
        restore(state).unwrap();
        let texts = names.map(|name| fs::read_to_string(state.join(name)).unwrap_or_default());
        assert_eq!(texts, ["old", "old", "older", ""]);
        assert_eq!(inode(), before);
    }

    #[test]
    fn a_full_disk_is_refused_with_a_way_out() {
        let folder = tempfile::tempdir().unwrap();
        let error = require_space(folder.path(), u64::MAX).unwrap_err();
        assert!(error.to_string().contains("free some space"), "{error}");
    }
}
