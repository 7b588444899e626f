//! Runs batch jobs while this coordinator leads.
//!
//! ```text
//! input ──▶ queue ──▶ shares ──▶ lines in flight ──▶ open segment ──▶ blob ──▶ Raft ──▶ ledgers
//!           order,    windows,   `pomona_api`        a temporary      lines are done
//!           retries   fairness                       file             and charged
//! ```
//!
//! The replicated state is the only record of progress. After any error, and under a new leader, a job starts again
//! from its segments. Proposals name the number of segments that they build on, so a line is added once.

mod context;
mod job;
mod lines;
mod queue;
mod recorder;
mod results;
mod schedule;
mod shares;
mod usage;
mod window;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use pomona_clocks::wall_s;
use pomona_common::BatchId;
use pomona_decide::BatchCommand;
use pomona_raft::Replica;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::backend::CoordinatorBackend;
use crate::blobs::Blobs;
use crate::peers::Peers;
use context::Context;

/// Leadership and expiry change without a change of the state.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const PRUNE_INTERVAL: Duration = Duration::from_secs(2);

pub(crate) fn start(
    backend: &Arc<CoordinatorBackend>,
    blobs: &Blobs,
    peers: &Peers,
    tasks: &mut JoinSet<()>,
    stop: &CancellationToken,
) {
    let (backend, blobs, peers, stop) = (backend.clone(), blobs.clone(), peers.clone(), stop.clone());
    tasks.spawn(async move {
        let replica = &backend.replica;
        let follow_leadership = async {
            loop {
                if replica.is_leader() {
                    lead(Context::new(backend.clone(), blobs.clone(), peers.clone())).await;
                }
                sleep(POLL_INTERVAL).await;
            }
        };
        // Followers stay awake too: the leader needs their votes.
        let has_work = || {
            let state = replica.known();
            state.batches.jobs.values().any(|job| !job.status.has_ended())
        };
        tokio::select! {
            () = follow_leadership => {}
            () = prune(replica) => {}
            () = pomona_clocks::keep_awake(has_work) => {}
            () = stop.cancelled() => {}
        }
    });
}

/// Starts jobs until this coordinator stops leading. Their tasks end with it.
async fn lead(context: Arc<Context>) {
    let mut changes = context.replica().state();
    let mut tasks = JoinSet::new();
    let mut running: BTreeMap<BatchId, AbortHandle> = BTreeMap::new();
    while context.replica().is_leader() {
        while tasks.try_join_next().is_some() {}
        running.retain(|_, task| !task.is_finished());
        let state = changes.borrow_and_update().clone();
        for id in schedule::jobs_to_start(&state.batches, |id| running.contains_key(&id), wall_s()) {
            running.insert(id, tasks.spawn(job::run(context.clone(), id)));
        }
        if let Ok(Err(_)) = timeout(POLL_INTERVAL, changes.changed()).await {
            return;
        }
    }
}

/// Deletes files and jobs that are past their retention.
async fn prune(replica: &Replica) {
    loop {
        sleep(PRUNE_INTERVAL).await;
        let now_s = wall_s();
        if replica.known().batches.needs_pruning(now_s)
            && replica.is_leader()
            && let Err(error) = replica.write(BatchCommand::Prune { now_s }.into()).await
        {
            tracing::debug!(%error, "expired batch files are not deleted yet");
        }
    }
}
