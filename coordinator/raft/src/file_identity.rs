//! Tells a coordinator's files from a copy of them.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, SystemTime};

use pomona_common::durable;
use serde::{Deserialize, Serialize};

/// An empty file beside the log that is never written again. A copy over the folder keeps inodes, but changes its ctime.
const MARKER_FILE: &str = "marker";

/// Identity of the files that a log was written to. A copy has another one, also when it replaces them in place.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FileIdentity {
    inode: u64,
    /// The later of the log's creation and the marker's last change, in nanoseconds since 1970.
    changed_ns: u64,
}

impl FileIdentity {
    pub(crate) fn of(log: &Path) -> io::Result<Self> {
        let marker = log.with_file_name(MARKER_FILE);
        if !marker.exists() {
            // In place: a rename would change the time that the identity holds.
            std::fs::File::create(&marker)?;
            marker.ancestors().take(2).try_for_each(durable::sync)?;
        }
        let (log, marker) = (std::fs::metadata(log)?, std::fs::metadata(marker)?);
        let created = log.created().ok().and_then(|at| at.duration_since(SystemTime::UNIX_EPOCH).ok());
        let changed = Duration::new(marker.ctime() as u64, marker.ctime_nsec() as u32);
        Ok(Self { inode: log.ino(), changed_ns: changed.max(created.unwrap_or_default()).as_nanos() as u64 })
    }
}
