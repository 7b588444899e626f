//! This coordinator's own removal. A coordinator that was off at the time learns of it only from another one.
//!
//! Such a notice ends the service and deletes nothing. Raft goes on, so that the notice can lapse: the state may show its
//! sender as removed, or the real owner of the sender's number may still share a quorum with this coordinator.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use pomona_decide::ClusterState;
use pomona_link::coordinator_credentials::{RemovalState, mark_removed, write_removal_notice};
use pomona_raft::Replica;
use tokio::sync::watch;

const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// What a coordinator knows besides a notice.
#[derive(Clone, Copy)]
struct Evidence<'a> {
    state: &'a ClusterState,
    own: u64,
    /// Whether the others may still need its vote.
    is_needed: bool,
    /// The notice's sender, if that number shares a working quorum with it.
    in_quorum: Option<u64>,
}

impl Evidence<'_> {
    /// A removed coordinator's word does not count, and neither does a copy's: they could retire the real cluster.
    fn judge(self, removal: RemovalState) -> RemovalState {
        let is_removed = |number| self.state.has_removed_coordinator(number);
        match removal {
            RemovalState::ToldBy(_) if is_removed(self.own) => RemovalState::Removed,
            RemovalState::ToldBy(sender) if is_removed(sender) || self.in_quorum == Some(sender) => {
                RemovalState::Member
            }
            RemovalState::Member if is_removed(self.own) && !self.is_needed => RemovalState::Removed,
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
        let removal = RemovalState::read(&folder);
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

    /// An operator confirms a notice in the folder, without this process.
    pub(crate) fn state(&self) -> RemovalState {
        let removal = *self.removal.borrow();
        match removal {
            RemovalState::ToldBy(_) if RemovalState::read(&self.folder) == RemovalState::Removed => {
                RemovalState::Removed
            }
            other => other,
        }
    }

    /// Handles the refusal of a session by the coordinator `from`.
    pub(crate) async fn on_notice(&self, from: u64, replica: &Replica) {
        let (state, own) = (replica.known(), replica.number());
        if self.is_known() || state.has_removed_coordinator(from) {
            return;
        }

        let in_quorum = replica.shares_quorum_with(from).await.then_some(from);
        if in_quorum.is_some() {
            tracing::warn!(peer = from, lasting = true, "a recovered copy of that coordinator runs: stop it");
        }
        let evidence = Evidence { state: &replica.known(), own, is_needed: true, in_quorum };
        self.change(|removal| match removal {
            RemovalState::Member => evidence.judge(RemovalState::ToldBy(from)),
            other => other,
        });
    }

    /// Follows the replicated state, and the quorum.
    pub(crate) async fn run(self, replica: Replica) {
        let own = replica.number();
        while *self.removal.borrow() != RemovalState::Removed {
            let state = replica.known();
            let is_needed = !state.has_removed_coordinator(own)
                || replica.members().voters.contains(&own)
                || replica.belongs().await;
            let in_quorum = match self.state().told_by() {
                Some(sender) => replica.shares_quorum_with(sender).await.then_some(sender),
                None => None,
            };
            self.change(|removal| Evidence { state: &state, own, is_needed, in_quorum }.judge(removal));

            pomona_clocks::tick(CHECK_INTERVAL).await;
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
                tracing::warn!("the notice of this coordinator's removal has lapsed: serving again");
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
    use pomona_link::coordinator_credentials::RemovalState::{Member, Removed, ToldBy};

    use super::*;

    /// The verdict of coordinator 1, where three coordinators have joined and these remain.
    fn judge(
        removal: RemovalState,
        remaining: &[u64],
        is_needed: bool,
        in_quorum: Option<u64>,
    ) -> RemovalState {
        let coordinators = remaining.iter().map(|number| (*number, Default::default())).collect();
        let state = ClusterState { coordinators, last_coordinator: 3, ..ClusterState::default() };
        Evidence { state: &state, own: 1, is_needed, in_quorum }.judge(removal)
    }

    #[test]
    fn a_notice_counts_unless_its_sender_is_known_as_removed() {
        assert_eq!(judge(ToldBy(2), &[1, 2, 3], true, None), ToldBy(2));
        assert_eq!(judge(ToldBy(4), &[1], true, None), ToldBy(4), "it has joined after a backup");
        assert_eq!(judge(ToldBy(2), &[1, 3], true, None), Member);
    }

    #[test]
    fn a_notice_lapses_only_while_its_own_sender_is_in_the_quorum() {
        assert_eq!(judge(ToldBy(2), &[1, 2, 3], true, Some(2)), Member);
        assert_eq!(judge(ToldBy(2), &[1, 2, 3], true, Some(3)), ToldBy(2));
    }

    #[test]
    fn only_its_own_state_makes_a_removal_final() {
        assert_eq!(judge(ToldBy(2), &[2, 3], true, Some(2)), Removed);
        assert_eq!(judge(Member, &[2, 3], false, None), Removed);
        assert_eq!(judge(Member, &[2, 3], true, None), Member, "a leader has to hand over first");
    }
}
