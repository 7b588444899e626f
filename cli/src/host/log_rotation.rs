//! Bounds the log of a launchd service, which launchd only appends to. The process and its engine share that file as
//! their standard error, so it is copied and truncated: after a rename they would go on writing to the old file.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{RecvTimeoutError, SyncSender, sync_channel};
use std::thread::JoinHandle;
use std::time::Duration;

use pomona_common::StateFolder;
use pomona_common::lasting::EndOnPanic;

use crate::arguments::Command;
use crate::host::part::Part;

/// Size above which the log is rotated. One earlier log is kept.
const MAX_LOG_BYTES: u64 = 16 << 20;
const SIZE_POLL_INTERVAL: Duration = Duration::from_secs(10);

/// The file to which the service of a `node` or `coordinator` logs.
pub(crate) fn log_path(state: &Path, part: Part) -> PathBuf {
    StateFolder::new(state).service_log(part)
}

/// Rotates the log until it is dropped.
pub(crate) struct LogRotation {
    stop: SyncSender<()>,
    thread: Option<JoinHandle<()>>,
}

impl LogRotation {
    /// Starts if standard error is the log of the service that `command` runs. It needs no configuration, because a
    /// service with a broken one logs that at every restart.
    pub(crate) fn start(command: &Command) -> Option<Self> {
        let part = match command {
            Command::Node { command: None } => Part::Node,
            Command::Coordinator { command: None } => Part::Coordinator,
            _ => return None,
        };
        let state = PathBuf::from(std::env::var_os("POMONA_STATE")?);
        let stderr = File::from(io::stderr().as_fd().try_clone_to_owned().ok()?);
        let log = Log::open(&log_path(&state, part), stderr)?;
        let rotate = move || {
            if let Err(error) = log.rotate(MAX_LOG_BYTES) {
                tracing::warn!(%error, "failed to rotate the log");
            }
        };
        rotate();
        let (stop, stopped) = sync_channel(1);
        let thread = std::thread::Builder::new().name("log-rotation".into());
        let thread = thread.spawn(move || {
            let _lasting = EndOnPanic;
            while stopped.recv_timeout(SIZE_POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                rotate();
            }
        });
        Some(Self { stop, thread: Some(thread.ok()?) })
    }
}

impl Drop for LogRotation {
    fn drop(&mut self) {
        let _ = self.stop.try_send(());
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

struct Log {
    reader: File,
    /// Shares its offset with everything that writes the log.
    writer: File,
    earlier: PathBuf,
}

impl Log {
    /// `None` unless `writer` is the regular file at `path`.
    fn open(path: &Path, writer: File) -> Option<Self> {
        let (named, written) = (path.metadata().ok()?, writer.metadata().ok()?);
        if !named.is_file() || (named.dev(), named.ino()) != (written.dev(), written.ino()) {
            return None;
        }
        Some(Self { reader: File::open(path).ok()?, writer, earlier: path.with_extension("log.1") })
    }

    /// Moves the last `max_bytes` of a longer log to the earlier one. Empties the log even if the copy fails, as it does
    /// on a full disk.
    fn rotate(&self, max_bytes: u64) -> io::Result<()> {
        let size = self.writer.metadata()?.len();
        if size <= max_bytes {
            return Ok(());
        }
        let append_to = |earlier: &mut File| io::copy(&mut (&self.reader).take(max_bytes), earlier);
        let copied = File::create(&self.earlier).and_then(|mut earlier| {
            (&self.reader).seek(SeekFrom::Start(size - max_bytes))?;
            append_to(&mut earlier)?;
            Ok(earlier)
        });
        // This process waits only for the lines that came meanwhile. The engine cannot be held, and may lose one.
        let _held = io::stderr().lock();
        let copied = copied.and_then(|mut earlier| append_to(&mut earlier));
        self.writer.set_len(0)?;
        // A writer that does not append would leave a hole up to its old offset.
        (&self.writer).rewind()?;
        copied.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::io::Write;
    use std::process::Stdio;

    use super::*;

    fn open(path: &Path, appends: bool) -> io::Result<(Log, File)> {
        fs::write(path, "")?;
        let writer = File::options().write(true).append(appends).open(path)?;
        let log = Log::open(path, writer.try_clone()?).ok_or(io::ErrorKind::NotFound)?;
        Ok((log, writer))
    }

    #[test]
    fn rotation_moves_the_log_tail_to_one_backup_file() -> io::Result<()> {
        for appends in [true, false] {
            let state = tempfile::tempdir()?;
            let (path, earlier) = (log_path(state.path(), Part::Node), state.path().join("node.log.1"));
            let (log, mut writer) = open(&path, appends)?;
            writer.write_all(b"12345678")?;
            log.rotate(8)?;
            assert!(!earlier.exists());
            for (written, kept) in [("9", "23456789"), ("abcdefghijkl", "efghijkl")] {
                writer.write_all(written.as_bytes())?;
                log.rotate(8)?;
                assert_eq!(fs::read_to_string(&earlier)?, kept);
            }
            writer.write_all(b"new")?;
            assert_eq!(fs::read_to_string(&path)?, "new");
        }
        Ok(())
    }

    #[test]
    fn a_running_engine_writes_to_the_new_log() -> io::Result<()> {
        let state = tempfile::tempdir()?;
        let path = log_path(state.path(), Part::Node);
        let (log, mut writer) = open(&path, true)?;
        let mut engine = std::process::Command::new("sh")
            .args(["-c", "read line; echo engine >&2"])
            .stdin(Stdio::piped())
            .stderr(writer.try_clone()?)
            .spawn()?;
        writer.write_all(b"123456789")?;
        log.rotate(8)?;
        // Closes its input first.
        engine.wait()?;
        assert_eq!(fs::read_to_string(&path)?, "engine\n");
        Ok(())
    }

    #[test]
    fn the_log_stays_bounded_when_no_copy_can_be_written() -> io::Result<()> {
        let state = tempfile::tempdir()?;
        let path = log_path(state.path(), Part::Node);
        let (log, mut writer) = open(&path, true)?;
        fs::create_dir(state.path().join("node.log.1"))?;
        writer.write_all(b"123456789")?;
        assert!(log.rotate(8).is_err());
        assert_eq!(path.metadata()?.len(), 0);
        Ok(())
    }

    #[test]
    fn other_stderr_targets_are_not_rotated() -> io::Result<()> {
        let state = tempfile::tempdir()?;
        let path = log_path(state.path(), Part::Node);
        fs::write(&path, "of the service")?;
        assert!(Log::open(&path, File::create(state.path().join("mine.txt"))?).is_none());
        Ok(())
    }
}
