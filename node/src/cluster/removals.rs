//! The coordinators that this node refuses, kept on disk: a removed one may return after the node has restarted.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use pomona_common::protocol::coordinator_facts::{CoordinatorFacts, RemovedCoordinators};
use pomona_common::{ClusterId, StateFolder};
use serde::{Deserialize, Serialize};

use crate::blocking::BackgroundWrites;
use crate::files::{self, read_json, write_json};

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct OnDisk {
    cluster: Option<ClusterId>,
    removed: RemovedCoordinators,
    /// Kept, because the saved instructions still have that epoch after a restart.
    copy_epoch: Option<u64>,
}

#[derive(Debug, Default)]
pub(crate) struct Removals {
    /// `None` on a node without a cluster.
    file: Option<PathBuf>,
    known: OnDisk,
    /// Whether the file should be there, so that its absence is an operator's wish.
    is_saved: Arc<AtomicBool>,
    writes: BackgroundWrites,
}

impl Removals {
    pub(crate) fn open(state: &StateFolder, cluster: ClusterId) -> io::Result<Self> {
        let file = state.removed_coordinators();
        let on_disk: OnDisk = read_json(&file)?;

        let is_saved = on_disk.cluster == Some(cluster);
        let known = if is_saved { on_disk } else { OnDisk { cluster: Some(cluster), ..OnDisk::default() } };
        Ok(Self {
            file: Some(file),
            known,
            is_saved: Arc::new(is_saved.into()),
            writes: BackgroundWrites::default(),
        })
    }

    pub(crate) fn contains(&self, number: u64) -> bool {
        self.known.removed.contains(number)
    }

    /// The epoch of a copy of the cluster that this node has followed.
    pub(crate) fn copy_epoch(&self) -> Option<u64> {
        self.known.copy_epoch
    }

    /// Follows the facts of the connected coordinators, and returns those that are copies. Saves a change at once:
    /// removals are rare.
    pub(crate) fn review(&mut self, connected: &BTreeMap<u64, CoordinatorFacts>) -> Vec<u64> {
        let before = self.known.clone();
        let copies = self.known.removed.review(connected);
        self.known.copy_epoch = copies.epoch.max(before.copy_epoch);

        if self.known != before {
            self.save();
        }
        copies.connected
    }

    pub(crate) fn replace(&mut self, removed: RemovedCoordinators) {
        self.known.removed = removed;
        self.save();
    }

    fn save(&mut self) {
        let Some(file) = self.file.clone() else {
            return;
        };
        let (known, is_saved) = (self.known.clone(), self.is_saved.clone());
        self.writes.submit(move || {
            let written = write_json(&file, &known);
            is_saved.store(written.is_ok(), Ordering::Release);
            if let Err(error) = written {
                tracing::error!(%error, "failed to save the list of removed coordinators: check the disk");
            }
        });
    }

    /// Starts the list anew if [`forget_removals`] has deleted its file, and returns whether it did. The new file tells
    /// the operator's command what is left.
    pub(crate) fn follow_operator(&mut self, connected: &BTreeMap<u64, CoordinatorFacts>) -> bool {
        let is_saved = self.writes.is_idle() && self.is_saved.load(Ordering::Acquire);
        let is_deleted = is_saved && self.file.as_ref().is_some_and(|file| !file.exists());
        if !is_deleted {
            return false;
        }

        // The forgotten notices may be a copy's, whose epoch this node still follows.
        let forgotten = std::mem::take(&mut self.known.removed);
        // An operator cannot overrule the coordinators that still run.
        let copies = self.known.removed.review(connected);
        self.known.copy_epoch = self.known.copy_epoch.max(Some(forgotten.epoch)).max(copies.epoch);

        self.save();
        true
    }
}

/// Lets this machine's node accept removed coordinators again, until another one says that they were removed.
///
/// # Errors
/// The state folder cannot be written.
pub fn forget_removals(state: &StateFolder) -> io::Result<()> {
    files::remove(&state.removed_coordinators())
}

/// The coordinators that this machine's node refuses; `None` without a saved list.
pub fn saved_removals(state: &StateFolder) -> Option<RemovedCoordinators> {
    let on_disk: OnDisk = read_json(&state.removed_coordinators()).ok()?;
    on_disk.cluster.map(|_| on_disk.removed)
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
        let removed = RemovedCoordinators { numbers: [1].into(), ..RemovedCoordinators::default() };
        let connected =
            [(2, CoordinatorFacts { removed: removed.clone(), ..CoordinatorFacts::default() })].into();
        open(1)?.review(&connected);

        let mut restarted = open(1)?;
        assert!(!restarted.follow_operator(&BTreeMap::new()) && restarted.contains(1));
        assert!(!open(2)?.contains(1), "another cluster");

        forget_removals(&state)?;
        assert_eq!(saved_removals(&state), None);
        assert!(restarted.follow_operator(&connected) && restarted.contains(1), "overruled");
        assert_eq!(saved_removals(&state), Some(removed));

        forget_removals(&state)?;
        assert!(restarted.follow_operator(&BTreeMap::new()) && !restarted.contains(1));
        assert_eq!(saved_removals(&state), Some(RemovedCoordinators::default()));
        Ok(())
    }
}
