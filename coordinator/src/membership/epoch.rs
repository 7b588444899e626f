//! Begins an epoch after a restore. Nodes ignore a state with lower counters than they know, as that of a coordinator
//! that lags behind.

use std::fs;
use std::time::Duration;

use pomona_common::durable;
use pomona_decide::{Command, Reply};
use pomona_raft::Replica;
use tokio_util::sync::CancellationToken;

use crate::error::{CoordinatorError, state_error};

/// Stays until the epoch is committed, because the log forgets sooner that it was a copy.
const DUE_MARKER: &str = "epoch-due";
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// An older coordinator has to be updated first.
const REFUSAL_BACKOFF: Duration = Duration::from_secs(10);

/// Records that an epoch is due, if this coordinator runs on a copy.
pub(crate) fn note_restore(replica: &Replica) -> Result<(), CoordinatorError> {
    if !replica.is_restored() {
        return Ok(());
    }
    let marker = replica.folder().join(DUE_MARKER);
    durable::write(&marker, "").map_err(state_error(&marker))
}

/// Whether the state may ever have been set back.
pub(crate) fn was_restored(replica: &Replica) -> bool {
    // In this order: the marker goes only after the epoch is committed.
    replica.folder().join(DUE_MARKER).exists() || replica.known().epoch > 0
}

/// Commits an epoch that is due, as soon as there is a leader.
pub(crate) async fn begin(replica: Replica, stop: CancellationToken) {
    let marker = replica.folder().join(DUE_MARKER);
    if !marker.exists() {
        return;
    }
    loop {
        let now_s = pomona_clocks::wall_s();
        let write = replica.write(Command::BeginEpoch { now_s });
        let wait = match stop.run_until_cancelled(Box::pin(write)).await {
            None => return,
            Some(Ok(Reply::Done | Reply::Unchanged)) => break,
            Some(Ok(Reply::Refused(why))) => {
                tracing::debug!(why, "no epoch has begun yet");
                REFUSAL_BACKOFF
            }
            Some(Err(_)) => RETRY_DELAY,
        };
        stop.run_until_cancelled(tokio::time::sleep(wait)).await;
    }
    // A marker that stays costs one more epoch.
    let _ = fs::remove_file(marker);
}
