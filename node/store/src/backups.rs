//! Keeps folders with prompts out of backups, which would outlast their deletion.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

/// Backup programs skip a folder with this file (bford.info/cachedir).
const CACHE_TAG_FILE: &str = "CACHEDIR.TAG";
const CACHE_TAG: &str = "Signature: 8a477f597d28d172789f06886806bc55\n";
/// The extended attribute that `tmutil addexclusion` sets.
const TIME_MACHINE_ATTRIBUTE: &str = "com.apple.metadata:com_apple_backup_excludeItem";
/// The value of [`TIME_MACHINE_ATTRIBUTE`]: the string `com.apple.backupd` as a binary property list.
const TIME_MACHINE_VALUE: &[u8] = b"bplist00_\x10\x11com.apple.backupd\x08\
    \0\0\0\0\0\0\x01\x01\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x1c";

/// Creates a private folder if there is none, and marks it for Time Machine and other backup programs to skip. The marks
/// move with the folder.
///
/// # Errors
/// The folder cannot be written.
pub fn exclude_from_backups(folder: &Path) -> io::Result<()> {
    let tag = folder.join(CACHE_TAG_FILE);
    if fs::metadata(&tag).is_ok_and(|file| file.len() > 0) {
        return Ok(());
    }
    DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
    if cfg!(target_os = "macos") {
        let flags = rustix::fs::XattrFlags::empty();
        if let Err(error) = rustix::fs::setxattr(folder, TIME_MACHINE_ATTRIBUTE, TIME_MACHINE_VALUE, flags) {
            tracing::warn!(%error, folder = %folder.display(), "cannot exclude a folder from Time Machine");
        }
    }
    pomona_common::durable::write_unsynced(&tag, CACHE_TAG)
}
