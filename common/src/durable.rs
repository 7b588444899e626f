//! Changes of files and folders that survive a power cut: new contents are synced, then renamed, then the name is synced.
//!
//! On macOS every sync is an `F_FULLFSYNC`, which empties the drive's cache. [`publish`] costs one for each file and
//! folder, so it is not for caches or for files that change every second.

use std::ffi::OsString;
use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

/// Ending of a whole folder that has made way for its successor.
const REPLACED: &str = ".replaced";
/// Ending of a folder that may be half deleted.
const DISCARDED: &str = ".discarded";
/// `ENOTSUP` on macOS, for which `ErrorKind` has no name.
const MACOS_NOT_SUPPORTED: i32 = 45;

/// Gives a newly written file or folder its name. After a power cut the name has the earlier contents, or all of the new.
///
/// # Errors
/// It cannot be synced or renamed.
pub fn publish(new: &Path, place: &Path) -> io::Result<()> {
    sync_tree(new)?;
    rename(new, place)
}

/// Writes and publishes a file that only its owner may read. Of concurrent writers the last wins.
///
/// # Errors
/// It cannot be written.
pub fn write(path: &Path, contents: impl AsRef<[u8]>) -> io::Result<()> {
    static WRITES: AtomicU64 = AtomicU64::new(0);
    let number = WRITES.fetch_add(1, Ordering::Relaxed);
    let partial = path.with_extension(format!("{}-{number}.partial", std::process::id()));
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(true).mode(0o600);
    let written = options
        .open(&partial)
        .and_then(|mut file| file.write_all(contents.as_ref()))
        .and_then(|()| publish(&partial, path));
    if written.is_err() {
        let _ = fs::remove_file(&partial);
    }
    written
}

/// Replaces a file that a power cut may lose or damage. Readers never see half of it. It takes one writer at a time.
///
/// # Errors
/// It cannot be written.
pub fn write_unsynced(path: &Path, contents: impl AsRef<[u8]>) -> io::Result<()> {
    let partial = path.with_extension("partial");
    fs::write(&partial, contents)?;
    rename_unsynced(&partial, path)
}

/// Publishes a folder in the place of another, which is deleted only then. [`recover`] undoes a half-done change.
///
/// # Errors
/// It cannot be synced or renamed.
pub fn replace_folder(new: &Path, place: &Path) -> io::Result<()> {
    if fs::symlink_metadata(place).is_err() {
        return publish(new, place);
    }
    sync_tree(new)?;
    let folder = File::open(parent(place))?;
    // Keeps `recover` out. Some network file systems have no locks.
    let _ = folder.lock();
    let replaced = hidden(place, REPLACED);
    remove(&replaced)?;
    rename_unsynced(place, &replaced)?;
    if let Err(error) = rename_unsynced(new, place) {
        rename(&replaced, place)?;
        return Err(error);
    }
    sync(parent(place))?;
    // `recover` deletes what is left.
    let _ = discard(place);
    Ok(())
}

/// Tidies up in a folder after an interrupted [`replace_folder`]: a replaced folder without a successor returns.
///
/// # Errors
/// The folder cannot be read or changed.
pub fn recover(folder: &Path) -> io::Result<()> {
    for entry in fs::read_dir(folder)? {
        let name = entry?.file_name();
        let Some(name) = name.to_str().and_then(|name| name.strip_prefix('.')) else {
            continue;
        };
        let Some(owner) = name.strip_suffix(REPLACED).or(name.strip_suffix(DISCARDED)) else {
            continue;
        };
        let lock = File::open(folder)?;
        if matches!(lock.try_lock(), Err(fs::TryLockError::WouldBlock)) {
            return Ok(());
        }
        let place = folder.join(owner);
        let replaced = hidden(&place, REPLACED);
        if replaced.exists() && fs::symlink_metadata(&place).is_err() {
            rename(&replaced, &place)?;
        }
        discard(&place)?;
    }
    Ok(())
}

/// Moves what is on the disk already, and syncs the names.
///
/// # Errors
/// It cannot be renamed, or the new name cannot be synced.
pub fn rename(from: &Path, to: &Path) -> io::Result<()> {
    rename_unsynced(from, to)?;
    sync(parent(to))?;
    if parent(from) != parent(to) {
        sync(parent(from))?;
    }
    Ok(())
}

/// Moves what a power cut may lose or damage, such as a cache or a log.
///
/// # Errors
/// It cannot be renamed.
pub fn rename_unsynced(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)
}

/// Syncs a file, or a folder with all below it. Links and sockets are only names in their folder.
///
/// # Errors
/// Something cannot be read or synced.
pub fn sync_tree(path: &Path) -> io::Result<()> {
    let kind = fs::symlink_metadata(path)?.file_type();
    if kind.is_dir() {
        for entry in fs::read_dir(path)? {
            sync_tree(&entry?.path())?;
        }
    }
    if kind.is_dir() || kind.is_file() {
        sync(path)?;
    }
    Ok(())
}

/// Syncs a file's contents, or the names in a folder. File systems that cannot do so, as some network ones, pass.
///
/// # Errors
/// It cannot be opened, or the disk fails or is full.
pub fn sync(path: &Path) -> io::Result<()> {
    match File::open(path)?.sync_all() {
        Err(error) if is_unsupported(&error) => Ok(()),
        synced => synced,
    }
}

fn is_unsupported(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::Unsupported | ErrorKind::InvalidInput)
        || (cfg!(target_os = "macos") && error.raw_os_error() == Some(MACOS_NOT_SUPPORTED))
}

/// Deletes a place's replaced folder under another name, so that half of it never returns.
fn discard(place: &Path) -> io::Result<()> {
    let (replaced, discarded) = (hidden(place, REPLACED), hidden(place, DISCARDED));
    remove(&discarded)?;
    if fs::symlink_metadata(&replaced).is_ok() {
        rename(&replaced, &discarded)?;
    }
    remove(&discarded)
}

fn remove(path: &Path) -> io::Result<()> {
    match fs::symlink_metadata(path) {
        Ok(meta) if meta.is_dir() => fs::remove_dir_all(path),
        Ok(_) => fs::remove_file(path),
        Err(_) => Ok(()),
    }
}

fn hidden(place: &Path, ending: &str) -> PathBuf {
    let mut name = OsString::from(".");
    name.push(place.file_name().unwrap_or_default());
    name.push(ending);
    place.with_file_name(name)
}

fn parent(path: &Path) -> &Path {
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    parent.unwrap_or(Path::new("."))
}
