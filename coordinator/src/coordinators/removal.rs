//! This coordinator's own removal. A coordinator that was off at the time learns of it only from another one.
//!
//! Such a notice ends the service and deletes nothing. Raft goes on, so that the state can still show the notice's
//! sender as removed.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use pomona_decide::ClusterState;
use pomona_link::coordinator_credentials::{
    is_marked_removed, mark_removed, read_removal_notice, write_removal_notice,
};
use pomona_raft::Replica;
use tokio::sync::watch;

const CHECK_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RemovalState {
    Member,
    /// Only the coordinator with this number says that this one was removed.
    ToldBy(u64),
    /// This coordinator's own state or an operator confirms the removal.
    Removed,
}

impl RemovalState {
    /// A removed coordinator's word does not count: it could retire the real cluster.
    fn after_notice(self, from: u64, state: &ClusterState) -> Self {
        match self {
            Self::Member if !state.has_removed_coordinator(from) => Self::ToldBy(from),
            other => other,
        }
    }

    /// `is_needed` is whether the others may still need the vote of the coordinator `own`.
    fn in_state(self, state: &ClusterState, own: u64, is_needed: bool) -> Self {
        match self {
            Self::ToldBy(_) if state.has_removed_coordinator(own) => Self::Removed,
            Self::ToldBy(sender) if state.has_removed_coordinator(sender) => Self::Member,
            Self::Member if state.has_removed_coordinator(own) && !is_needed => Self::Removed,
            other => other,
        }
    }
}

/// Kept in the authority's folder. Clones share it.
#[derive(Clone)]
pub(crate) struct OwnRemoval {
    folder: Arc<PathBuf>,
    removal: watch::Sender<RemovalState>,
}

impl OwnRemoval {
    pub(crate) fn open(folder: PathBuf) -> Self {
        let removal = match read_removal_notice(&folder) {
            _ if is_marked_removed(&folder) => RemovalState::Removed,
            Some(sender) => RemovalState::ToldBy(sender),
            None => RemovalState::Member,
        };
        Self { folder: Arc::new(folder), removal: watch::Sender::new(removal) }
    }

    /// Whether this coordinator must refuse clients and nodes.
    pub(crate) fn is_known(&self) -> bool {
        *self.removal.borrow() != RemovalState::Member
    }

    /// Waits until [`Self::is_known`]. Cancel-safe.
    pub(crate) async fn known(&self) {
        // The sender lives as long as `self`.
        let _ = self.removal.subscribe().wait_for(|removal| *removal != RemovalState::Member).await;
    }

    /// The coordinator whose word is the only evidence.
    pub(crate) fn told_by(&self) -> Option<u64> {
        match *self.removal.borrow() {
            RemovalState::ToldBy(sender) if !is_marked_removed(&self.folder) => Some(sender),
            _ => None,
        }
    }

    /// Handles the refusal of a session by the coordinator `from`.
    pub(crate) fn on_notice(&self, from: u64, replica: &Replica) {
        let state = replica.known();
        self.change(|removal| removal.after_notice(from, &state).in_state(&state, replica.number(), true));
    }

    /// Follows the replicated state.
    pub(crate) async fn run(self, replica: Replica) {
        let own = replica.number();
        while *self.removal.borrow() != RemovalState::Removed {
            let state = replica.known();
            let is_needed = !state.has_removed_coordinator(own)
                || replica.members().voters.contains(&own)
                || replica.belongs().await;
            self.change(|removal| removal.in_state(&state, own, is_needed));

            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    fn change(&self, next: impl FnOnce(RemovalState) -> RemovalState) {
        self.removal.send_if_modified(|removal| {
            let before = std::mem::replace(removal, next(*removal));
            if *removal != before {
                self.record(*removal);
            }
            *removal != before
        });
    }

    fn record(&self, removal: RemovalState) {
        let written = match removal {
            RemovalState::Member => {
                tracing::warn!("the coordinator that has refused this one was removed itself: serving again");
                write_removal_notice(&self.folder, None)
            }
            RemovalState::ToldBy(peer) => {
                tracing::warn!(
                    peer,
                    "another coordinator says that this one was removed: see `pomona status`"
                );
                write_removal_notice(&self.folder, Some(peer))
            }
            RemovalState::Removed => mark_removed(&self.folder),
        };

        if let Err(error) = written {
            tracing::error!(%error, "failed to record this coordinator's removal: check the disk");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::RemovalState::{Member, Removed, ToldBy};
    use super::*;

    /// A state in which three coordinators have joined, and these remain.
    fn with(remaining: &[u64]) -> ClusterState {
        let coordinators = remaining.iter().map(|number| (*number, Default::default())).collect();
        ClusterState { coordinators, last_coordinator: 3, ..ClusterState::default() }
    }

    #[test]
    fn a_notice_counts_unless_its_sender_is_known_as_removed() {
        assert_eq!(Member.after_notice(2, &with(&[1, 2, 3])), ToldBy(2));
        assert_eq!(Member.after_notice(4, &with(&[1])), ToldBy(4), "it has joined after a backup");
        assert_eq!(Member.after_notice(2, &with(&[1, 3])), Member);
    }

    #[test]
    fn a_lagging_coordinator_serves_again_once_it_learns_that_the_sender_was_removed() {
        assert_eq!(ToldBy(2).in_state(&with(&[1, 2, 3]), 1, true), ToldBy(2));
        assert_eq!(ToldBy(2).in_state(&with(&[1, 3]), 1, true), Member);
    }

    #[test]
    fn only_its_own_state_makes_a_removal_final() {
        let state = with(&[2, 3]);
        assert_eq!(ToldBy(2).in_state(&state, 1, true), Removed);
        assert_eq!(Member.in_state(&state, 1, false), Removed);
        assert_eq!(Member.in_state(&state, 1, true), Member, "a leader has to hand over first");
    }
}
