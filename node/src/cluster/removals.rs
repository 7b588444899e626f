//! The coordinators that this node refuses, kept on disk: a removed one may return after the node has restarted.

use std::io;
use std::path::PathBuf;

use pomona_common::protocol::coordinator_facts::RemovedCoordinators;
use pomona_common::{ClusterId, StateFolder};
use serde::{Deserialize, Serialize};

use crate::files::{self, read_json, write_json};

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct OnDisk {
    cluster: Option<ClusterId>,
    removed: RemovedCoordinators,
}

#[derive(Debug, Default)]
pub(crate) struct Removals {
    /// `None` on a node without a cluster.
    file: Option<PathBuf>,
    known: OnDisk,
    /// Whether the file should be there, so that its absence is an operator's wish.
    is_saved: bool,
}

impl Removals {
    pub(crate) fn open(state: &StateFolder, cluster: ClusterId) -> io::Result<Self> {
        let file = state.removed_coordinators();
        let on_disk: OnDisk = read_json(&file)?;

        let is_saved = on_disk.cluster == Some(cluster);
        let removed = if is_saved { on_disk.removed } else { RemovedCoordinators::default() };
        Ok(Self { file: Some(file), known: OnDisk { cluster: Some(cluster), removed }, is_saved })
    }

    pub(crate) fn contains(&self, number: u64) -> bool {
        self.known.removed.numbers.contains(&number)
    }

    /// Adds what the coordinator `from` says, and saves a change at once. Removals are rare.
    pub(crate) fn learn(&mut self, from: u64, said: &RemovedCoordinators) {
        let before = self.known.removed.clone();
        self.known.removed.learn(from, said);

        if let Some(file) = self.file.as_ref().filter(|_| self.known.removed != before) {
            let written = write_json(file, &self.known);
            self.is_saved = written.is_ok();
            if let Err(error) = written {
                tracing::error!(%error, "failed to save the list of removed coordinators: check the disk");
            }
        }
    }

    /// Empties the list if [`forget_removals`] has deleted its file, and returns whether it did.
    pub(crate) fn follow_operator(&mut self) -> bool {
        let is_deleted = self.is_saved && self.file.as_ref().is_some_and(|file| !file.exists());
        if is_deleted {
            (self.known.removed, self.is_saved) = (RemovedCoordinators::default(), false);
        }
        is_deleted
    }
}

/// Lets this machine's node accept removed coordinators again, until another one says that they were removed.
///
/// # Errors
/// The state folder cannot be written.
pub fn forget_removals(state: &StateFolder) -> io::Result<()> {
    files::remove(&state.removed_coordinators())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_removal_outlasts_a_restart_until_an_operator_forgets_it() -> io::Result<()> {
        let folder = tempfile::tempdir()?;
        let state = StateFolder::new(folder.path());
        std::fs::create_dir(state.node())?;
        let open = |cluster| Removals::open(&state, ClusterId::from_bits(cluster));
        open(1)?.learn(2, &RemovedCoordinators { epoch: 0, numbers: [1].into() });

        let mut restarted = open(1)?;
        assert!(!restarted.follow_operator() && restarted.contains(1));
        assert!(!open(2)?.contains(1), "another cluster");

        forget_removals(&state)?;
        assert!(restarted.follow_operator() && !restarted.contains(1));
        Ok(())
    }
}
