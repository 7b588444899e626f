//! Recovery after the coordinator's machine has slept. The other ends have given up its sessions, and the nodes'
//! reports are as old as the sleep, which `Instant` does not count on a Mac. So it renews its certificate and closes
//! all sessions, which are then dialled again.

use std::sync::Arc;

use pomona_clocks::SleepWatch;
use pomona_link::{Authority, Endpoint};

use crate::coordinators::peers::Peers;
use crate::membership::certificate;
use crate::nodes::sessions::Sessions;

pub(crate) async fn watch(
    endpoint: Arc<Endpoint>,
    authority: Arc<Authority>,
    sessions: Arc<Sessions>,
    peers: Peers,
) {
    let mut watch = SleepWatch::default();
    loop {
        let slept = pomona_clocks::next_wake(&mut watch).await;
        tracing::info!(seconds = slept.as_secs(), "the machine slept");
        if let Err(error) = certificate::issue(&endpoint, &authority, peers.number()) {
            tracing::error!(%error, "failed to renew the certificate");
        }
        let why = "the coordinator's machine slept";
        sessions.close_all(why);
        peers.close_all(why);
    }
}
