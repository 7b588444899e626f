//! The record of a running update, from which the next one finishes or undoes it.

use std::fs::{self, DirBuilder};
use std::io::{self, ErrorKind};
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;

use anyhow::Context;
use pomona_common::durable;
use serde::{Deserialize, Serialize};

use crate::host::installation::{Installation, or_absent};
use crate::lifecycle::update::drain::Drain;
use crate::lifecycle::update::processes::Processes;

/// Another version may read it, so fields are only added.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Journal {
    pub(super) state: PathBuf,
    /// Versions, as `pomona --version` prints them.
    pub(super) from: String,
    pub(super) to: String,
    pub(super) processes: Processes,
    pub(super) drain: Option<Drain>,
    /// The new version failed too late to be undone. The next update takes over the processes and the drain.
    pub(super) is_stuck: bool,
    /// A kept state that has yet to be restored, before the programs start.
    pub(super) kept: Option<PathBuf>,
}

impl Journal {
    pub(super) fn read(installation: &Installation) -> anyhow::Result<Option<Self>> {
        let path = installation.journal();
        let read = || -> anyhow::Result<Option<Self>> {
            match fs::read(&path) {
                Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
                bytes => Ok(Some(serde_json::from_slice(&bytes?)?)),
            }
        };
        read().with_context(|| format!("cannot read {}: delete it, and run this again", path.display()))
    }

    pub(super) fn write(&self, installation: &Installation) -> anyhow::Result<()> {
        let path = installation.journal();
        durable::write(&path, serde_json::to_vec(self)?)
            .with_context(|| format!("cannot write {}", path.display()))
    }
}

/// Leaves a work folder with nothing but a journal. It is private, since settings may hold secrets.
pub(super) fn clear_work(installation: &Installation) -> io::Result<()> {
    let work = installation.work();
    DirBuilder::new().recursive(true).mode(0o700).create(&work)?;
    for entry in fs::read_dir(work)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            fs::remove_dir_all(entry.path())?;
        } else if entry.path() != installation.journal() {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

/// Removes the work folder, or empties it if a journal still waits there.
pub(super) fn tidy_work(installation: &Installation) {
    let _ = clear_work(installation);
    let _ = fs::remove_dir(installation.work());
}

pub(super) fn close(installation: &Installation) -> io::Result<()> {
    or_absent(fs::remove_file(installation.journal()))?;
    // With the journal, half of the old programs would count as the way back.
    or_absent(durable::sync(&installation.work()))?;
    tidy_work(installation);
    Ok(())
}
