//! Small files of keys and addresses.

use std::fs;
use std::io::Write;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::error::LinkError;

/// Addresses from a file, one a line; none when there is no file.
///
/// # Errors
/// The file cannot be read or is damaged.
pub(crate) fn read_addresses(path: &Path) -> Result<Vec<SocketAddr>, LinkError> {
    if !path.exists() {
        return Ok(Vec::new());
    }
    let text = fs::read_to_string(path).map_err(file_error(path))?;
    let lines = text.lines().map(|line| line.trim().parse());
    lines
        .collect::<Result<_, _>>()
        .map_err(|_| LinkError::Certificate(format!("{} is damaged", path.display())))
}

/// Writes addresses to a file, one a line.
///
/// # Errors
/// The file cannot be written.
pub(crate) fn write_addresses(path: &Path, addresses: &[SocketAddr]) -> Result<(), LinkError> {
    let lines: Vec<String> = addresses.iter().map(SocketAddr::to_string).collect();
    write_private(path, &lines.join("\n"))
}

/// Writes a file that only its owner may read, whole or not at all.
pub(crate) fn write_private(path: &Path, text: &str) -> Result<(), LinkError> {
    write_whole(path, text).map_err(file_error(path))
}

/// Writes a file that only its owner may read beside its place, and moves it there. Of concurrent writers the last wins.
///
/// # Errors
/// The file cannot be written.
pub fn write_whole(path: &Path, text: &str) -> std::io::Result<()> {
    static WRITES: AtomicU64 = AtomicU64::new(0);
    let number = WRITES.fetch_add(1, Ordering::Relaxed);
    let partial = path.with_extension(format!("{}-{number}.partial", std::process::id()));
    let write = || -> std::io::Result<()> {
        let mut options = fs::OpenOptions::new();
        options.write(true).create(true).truncate(true);
        #[cfg(unix)]
        std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
        let mut file = options.open(&partial)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(&partial, path)
    };
    let written = write();
    if written.is_err() {
        let _ = fs::remove_file(&partial);
    }
    written
}

pub(crate) fn file_error(path: &Path) -> impl FnOnce(std::io::Error) -> LinkError + use<> {
    let path = path.to_owned();
    move |source| LinkError::File { path, source }
}

/// Makes the names in a folder durable.
pub(crate) fn sync_folder(folder: &Path) -> Result<(), LinkError> {
    let sync = || fs::File::open(folder)?.sync_all();
    sync().map_err(file_error(folder))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concurrent_writers_succeed_and_leave_one_whole_file() {
        let folder = tempfile::tempdir().unwrap();
        let path = &folder.path().join("pomona.json");
        let texts = ["a", "bb", "ccc", "dddd"];
        std::thread::scope(|scope| {
            for text in texts {
                scope.spawn(move || {
                    for _ in 0..20 {
                        write_whole(path, text).unwrap();
                    }
                });
            }
        });
        assert!(texts.contains(&fs::read_to_string(path).unwrap().as_str()));
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
    }
}
