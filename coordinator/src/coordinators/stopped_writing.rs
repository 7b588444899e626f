//! Keeps a coordinator that has stopped writing current, resumes it when its disk allows, and asks whether the others
//! have stopped or are unhealthy.

use std::time::{Duration, Instant};

use pomona_raft::Replica;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

/// Interval between checks whether this coordinator has stopped.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Interval between calls to the others. A stopped coordinator admits a revoked key for about this long.
const PEER_INTERVAL: Duration = Duration::from_secs(1);
/// Pause before the databases are reopened. It doubles while the disk keeps failing.
const INITIAL_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(30);
/// Room for some hundred commits. On a full disk the databases may still open, and then fail at the next commit.
const MIN_FREE_BYTES: u64 = 1 << 20;

pub(crate) async fn run(replica: Replica, stop: CancellationToken) {
    let all = async {
        tokio::join!(resume(&replica), follow_leader(&replica), check_peers(&replica), check_health(&replica))
    };
    stop.run_until_cancelled(Box::pin(all)).await;
}

async fn next_stop(replica: &Replica) -> String {
    loop {
        if let Some(why) = replica.stopped() {
            return why;
        }
        pomona_clocks::tick(POLL_INTERVAL).await;
    }
}

async fn resume(replica: &Replica) {
    let mut backoff = INITIAL_BACKOFF;
    loop {
        let resumed = Instant::now();
        let why = next_stop(replica).await;
        tracing::error!(why, "this coordinator has stopped writing: check its disk");
        if resumed.elapsed() > MAX_BACKOFF {
            backoff = INITIAL_BACKOFF;
        }
        while replica.stopped().is_some() {
            sleep(backoff).await;
            let has_room =
                || pomona_probe::disk_free(replica.folder()).is_none_or(|free| free >= MIN_FREE_BYTES);
            if replica.has_failed() && has_room() {
                backoff = MAX_BACKOFF.min(2 * backoff);
                if let Err(error) = replica.reopen().await {
                    tracing::warn!(?error, lasting = true, "this coordinator cannot write yet");
                }
            }
        }
        tracing::info!("this coordinator writes again");
    }
}

async fn follow_leader(replica: &Replica) {
    loop {
        next_stop(replica).await;
        if let Err(error) = replica.copy_leaders_state().await {
            tracing::warn!(%error, lasting = true, "cannot copy the leader's state, so keys here may be out of date");
        }
        pomona_clocks::tick(PEER_INTERVAL).await;
    }
}

async fn check_peers(replica: &Replica) {
    loop {
        pomona_clocks::tick(PEER_INTERVAL).await;
        replica.check_peers().await;
    }
}

async fn check_health(replica: &Replica) {
    loop {
        pomona_clocks::tick(PEER_INTERVAL).await;
        replica.check_health().await;
    }
}
