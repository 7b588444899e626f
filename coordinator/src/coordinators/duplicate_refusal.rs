//! Suspends a coordinator that the others refuse as a duplicate, while it has no quorum. It learns of no revocation
//! then. Nothing is stored, and Raft goes on, so that the suspension can end by itself.

use std::collections::BTreeMap;
use std::time::Duration;

use pomona_raft::Replica;
use tokio::sync::watch;

const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Clones share it.
#[derive(Clone, Default)]
pub(crate) struct DuplicateRefusal {
    /// The coordinators that have refused this one, with their words.
    refusals: watch::Sender<BTreeMap<u64, String>>,
    reason: watch::Sender<Option<String>>,
}

impl DuplicateRefusal {
    pub(crate) fn note(&self, peer: u64, words: String) {
        self.refusals.send_modify(|refusals| drop(refusals.insert(peer, words)));
    }

    /// A refusing coordinator's words, while this one must refuse clients and nodes.
    pub(crate) fn reason(&self) -> Option<String> {
        self.reason.borrow().clone()
    }

    /// Waits until there is a [reason](Self::reason). Cancel-safe.
    pub(crate) async fn suspended(&self) {
        // The sender lives as long as `self`.
        let _ = self.reason.subscribe().wait_for(Option::is_some).await;
    }

    pub(crate) async fn run(self, replica: Replica) {
        loop {
            let _ = self.refusals.subscribe().wait_for(|refusals| !refusals.is_empty()).await;
            self.drop_ended_refusals(&replica).await;

            let reason = self.refusals.borrow().values().next().cloned();
            match (self.reason.send_replace(reason.clone()), reason) {
                (None, Some(reason)) => {
                    tracing::error!(reason, "a duplicate without a quorum: refusing all requests")
                }
                (Some(_), None) => tracing::warn!("this coordinator is no longer refused: serving again"),
                _ => {}
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    /// A coordinator that still refuses this one does so again at the next dial.
    async fn drop_ended_refusals(&self, replica: &Replica) {
        let peers: Vec<u64> = self.refusals.borrow().keys().copied().collect();
        for peer in peers {
            if replica.is_answered_by(peer).await {
                self.refusals.send_modify(|refusals| drop(refusals.remove(&peer)));
            }
        }

        if replica.has_quorum().await {
            self.refusals.send_replace(BTreeMap::new());
        }
    }
}
