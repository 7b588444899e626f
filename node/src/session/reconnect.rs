//! Keeps a session with each coordinator that this node knows, and reconnects lost ones.

use std::sync::Arc;
use std::time::{Duration, Instant};

use pomona_common::lasting::EndOnPanic;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::cluster::coordinators::Coordinators;
use crate::session::{SessionContext, close_as_stopped, paths};

/// Interval between warnings that no coordinator is in reach.
const UNREACHABLE_LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Keeps the sessions until the stop.
pub(crate) async fn keep_sessions(
    coordinators: Coordinators,
    context: SessionContext,
    stopped: CancellationToken,
) {
    let context = Arc::new(context);
    let mut sessions = JoinSet::new();
    let mut last_logged: Option<Instant> = None;
    let mut paths = JoinSet::new();
    paths.spawn(paths::watch(coordinators.clone(), context.clone(), stopped.clone()));
    loop {
        while let Some(address) = coordinators.next_dial() {
            let coordinators = coordinators.clone();
            let context = context.clone();
            sessions.spawn(async move {
                // Its coordinator would count as connected, and never be dialled again.
                let _lasting = EndOnPanic;
                (address, context.run(address, &coordinators).await)
            });
        }
        let next = coordinators.contacts().poll_timeout();
        let wait = next.map_or(Duration::from_hours(1), |at| at.saturating_sub(coordinators.now()));
        tokio::select! {
            () = tokio::time::sleep(wait) => {}
            () = coordinators.contacts_changed() => {}
            Some(ended) = sessions.join_next() => {
                let Ok((address, outcome)) = ended else {
                    continue;
                };
                coordinators.note_end(address, outcome.as_ref().err());
                let now = coordinators.now();
                let failed = coordinators.contacts().dialled(address, None, now);
                let Err(error) = outcome else {
                    continue;
                };
                if !failed {
                    tracing::info!(%address, %error, "session with coordinator ended");
                } else if coordinators.is_away() || (coordinators.any() && !coordinators.contacts().has_peer(address)) {
                    // A holiday is no news, and a given address may serve on another network only.
                    tracing::debug!(%address, %error, "cannot reach the coordinator");
                } else if last_logged.is_none_or(|at| at.elapsed() > UNREACHABLE_LOG_INTERVAL) {
                    last_logged = Some(Instant::now());
                    tracing::info!(%address, %error, "cannot reach the coordinator");
                }
            }
            () = stopped.cancelled() => break,
        }
    }
    for session in coordinators.open_sessions() {
        close_as_stopped(&session);
    }
    // Running dials would keep the sockets busy.
    sessions.shutdown().await;
    paths.shutdown().await;
    context.dialler.flush().await;
}
