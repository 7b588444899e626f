//! The state that readers see: the one applied here, or the leader's while this replica cannot write.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use pomona_decide::ClusterState;
use tokio::sync::watch;

use crate::digests::RecentDigests;

/// Clones share the state.
#[derive(Debug, Clone, Default)]
pub(crate) struct Published {
    state: watch::Sender<Arc<ClusterState>>,
    /// Changes only under the lock of `state`.
    index: Arc<AtomicU64>,
    digests: watch::Sender<RecentDigests>,
}

impl Published {
    /// Publishes the state at a log index, unless a later one is published: a revoked key must not return.
    pub(crate) fn advance(&self, index: u64, state: ClusterState) {
        self.digests.send_modify(|digests| digests.add(index, &state));

        let state = Arc::new(state);
        self.state.send_if_modified(|published| {
            let is_current = self.index.fetch_max(index, Ordering::Relaxed) <= index;
            if is_current {
                *published = state;
            }
            is_current
        });
    }

    pub(crate) fn index(&self) -> u64 {
        self.index.load(Ordering::Relaxed)
    }

    pub(crate) fn digests(&self) -> RecentDigests {
        self.digests.borrow().clone()
    }

    pub(crate) fn get(&self) -> Arc<ClusterState> {
        self.state.borrow().clone()
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<Arc<ClusterState>> {
        self.state.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use pomona_common::ClusterId;

    use super::*;

    #[test]
    fn an_earlier_state_never_replaces_a_later_one() {
        let published = Published::default();
        for (index, expected) in [(0, 0), (9, 9), (4, 9), (8, 9), (10, 10)] {
            let state =
                ClusterState { cluster: Some(ClusterId::from_bits(index.into())), ..ClusterState::default() };
            published.advance(index, state);
            assert_eq!(published.index(), expected);
            assert_eq!(published.get().cluster, Some(ClusterId::from_bits(expected.into())));
        }
    }
}
