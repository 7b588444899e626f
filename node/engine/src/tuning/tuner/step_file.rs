//! Tells the node which variants the running step uses. An engine that hangs can no longer say so.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use pomona_common::machine::tuning::{RunningStep, STEP_FILE};

/// Every content is padded to this length, so that one write replaces the last.
const BYTES: usize = 256;

#[derive(Debug, Default)]
pub(super) struct StepFile {
    file: Option<File>,
    written: Option<RunningStep>,
}

impl StepFile {
    /// Writes only changes, and never waits for the disk: the file has to outlive the process, but not the system.
    pub(super) fn write(&mut self, folder: &Path, step: Option<RunningStep>) -> io::Result<()> {
        if step == self.written {
            return Ok(());
        }
        let text = format!("{:BYTES$}", serde_json::to_string(&step)?);
        self.written = step;
        let file = match &mut self.file {
            Some(file) => file,
            none => none.insert(File::create(folder.join(STEP_FILE))?),
        };
        file.write_all_at(text.as_bytes(), 0)
    }
}
