//! Ends the long waits between the dials of a laptop that is away from its coordinators.

use std::time::Duration;

use super::{Coordinators, RETURN_POLL_INTERVAL};

/// Longest wait of a request for a session: a handshake and a hello over a slow line, with one lost packet.
const REDIAL_WAIT: Duration = Duration::from_secs(2);
const ADDRESS_POLL_INTERVAL: Duration = Duration::from_secs(1);

impl Coordinators {
    pub(crate) fn is_away(&self) -> bool {
        let now = self.now();
        self.contacts().is_away(now)
    }

    /// Records a sign that a coordinator may be in reach.
    pub(crate) fn note_sign(&self) {
        let now = self.now();
        self.contacts().note_sign(now);
        self.0.contacts_changed.notify_one();
    }

    /// Has the coordinators dialled at once, if this node is away. Returns whether it is.
    pub(crate) fn hurry(&self) -> bool {
        let (now, is_away) = (self.now(), self.is_away());
        if is_away {
            self.contacts().hurry(now);
            self.0.contacts_changed.notify_one();
        }
        is_away
    }

    /// Dials for a request that needs the cluster, and waits briefly. Returns whether that has ended the time away.
    pub(crate) async fn redial(&self) -> bool {
        if !self.hurry() {
            return false;
        }

        let catalogue = async {
            while self.0.catalogue.lock().offered_by.is_empty() {
                tokio::time::sleep(RETURN_POLL_INTERVAL).await;
            }
        };
        tokio::time::timeout(REDIAL_WAIT, catalogue).await.is_ok()
    }

    /// Follows this machine's role, and takes a new address of it for a sign. Never returns.
    pub(crate) async fn follow_addresses(&self, is_roaming: impl Fn() -> bool) {
        let mut known = Vec::new();
        loop {
            let is_roaming = is_roaming();
            self.contacts().set_roaming(is_roaming);

            if is_roaming && !self.any() {
                let before = std::mem::replace(&mut known, pomona_link::own_addresses());
                if known.iter().any(|address| !before.contains(address)) {
                    self.note_sign();
                }
            }
            pomona_clocks::tick(ADDRESS_POLL_INTERVAL).await;
        }
    }
}
