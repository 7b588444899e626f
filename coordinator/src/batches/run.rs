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

mod attempt;
mod context;
mod gpu_waits;
mod job;
mod lines;
mod members;
mod queue;
mod recorder;
mod recovery;
mod results;
mod schedule;
mod shares;
mod stall;
mod usage;
mod versions;
mod window;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pomona_api::Backend;
use pomona_clocks::{settled_s, uncorrected_s};
use pomona_common::{BatchId, limits};
use pomona_decide::{BatchCommand, JobRecord};
use pomona_raft::Replica;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::timeout_at;
use tokio_util::sync::CancellationToken;

use crate::activity::job_waits::Reasons;
use crate::batches::blobs::Blobs;
use crate::coordinators::peers::Peers;
use crate::coordinators::raft_link;
use crate::endpoint::backend::CoordinatorBackend;
use context::Context;
use members::Members;

/// Leadership and expiry change without a change of the state.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const OBSERVE_INTERVAL: Duration = Duration::from_secs(1);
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
        let members = Arc::new(Mutex::new(Members::default()));
        let follow_leadership = async {
            loop {
                if replica.is_leader() {
                    lead(Context::new(backend.clone(), blobs.clone(), peers.clone(), members.clone())).await;
                }
                pomona_clocks::tick(POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            () = follow_leadership => {}
            () = observe(&backend, &members) => {}
            () = measure_paces(&backend) => {}
            () = share_waits(&backend, &peers) => {}
            () = prune(replica) => {}
            () = stop.cancelled() => {}
        }
    });
}

/// Starts jobs until this coordinator stops leading. Their tasks end with it.
async fn lead(context: Arc<Context>) {
    let mut changes = context.replica().state();
    let mut tasks = JoinSet::new();
    let mut running: BTreeMap<BatchId, AbortHandle> = BTreeMap::new();
    let waits = &context.backend.job_waits;
    waits.replace(Reasons::new());
    while context.replica().is_leader() {
        while tasks.try_join_next().is_some() {}
        running.retain(|_, task| !task.is_finished());
        let state = changes.borrow_and_update().clone();
        let is_waiting = |job: &JobRecord| waits.get(job.number).is_some();
        let is_running = |id: BatchId| running.contains_key(&id);
        let starting =
            schedule::jobs_to_start(&state.batches, is_running, is_waiting, context::window_now_s());
        let mut unfinished = Vec::new();
        for (id, job) in state.batches.jobs.iter().filter(|(_, job)| !job.status.has_ended()) {
            unfinished.push(job.number);
            if starting.contains(id) {
                waits.set(job.number, None);
                running.insert(*id, tasks.spawn(job::run(context.clone(), *id)));
            } else if !running.contains_key(id) {
                waits.set(job.number, Some(no_place()));
            }
        }
        waits.retain(|number| unfinished.contains(&number));
        if let Ok(Err(_)) = timeout_at(pomona_clocks::next_tick(POLL_INTERVAL), changes.changed()).await {
            return;
        }
    }
}

fn no_place() -> String {
    format!(
        "it is queued behind older batches: {} run at once, and {} of one owner",
        limits::ACTIVE_JOBS,
        limits::ACTIVE_JOBS_OF_OWNER
    )
}

/// Remembers the nodes' memory on every coordinator, as any may lead when a node has left. Also sizes the batch class.
async fn observe(backend: &CoordinatorBackend, members: &Mutex<Members>) {
    loop {
        members.lock().observe(&backend.replica.known(), &backend.sessions);
        backend.ingress_stats().make_room_for_lines(window::lines_of_cluster(&backend.sessions));
        pomona_clocks::tick(OBSERVE_INTERVAL).await;
    }
}

/// Follows the state instead of polling it, because the time of each commit enters a job's rate.
async fn measure_paces(backend: &CoordinatorBackend) {
    let mut changes = backend.replica.state();
    loop {
        let state = changes.borrow_and_update().clone();
        backend.job_paces.observe(state.batches.jobs.values());

        if changes.changed().await.is_err() {
            return std::future::pending().await;
        }
    }
}

/// Lets every coordinator name the reasons that the leader has noted.
async fn share_waits(backend: &CoordinatorBackend, peers: &Peers) {
    loop {
        pomona_clocks::tick(OBSERVE_INTERVAL).await;
        if backend.replica.is_leader() {
            peers.job_waits().replace(backend.job_waits.all());
            continue;
        }
        let reasons = waits_of_leader(&backend.replica, peers).await;
        if !backend.replica.is_leader() {
            backend.job_waits.replace(reasons.unwrap_or_default());
        }
    }
}

/// `None` without unfinished jobs, and if the leader is absent or older.
async fn waits_of_leader(replica: &Replica, peers: &Peers) -> Option<Reasons> {
    if replica.known().batches.jobs.values().all(|job| job.status.has_ended()) {
        return None;
    }
    let session = peers.session(replica.leader()?)?;
    let answer = raft_link::call(&session, raft_link::JOB_WAITS_CODE, &[]).await.ok()?;
    serde_json::from_slice(&answer).ok()
}

/// Deletes files and jobs that are past their retention.
async fn prune(replica: &Replica) {
    loop {
        pomona_clocks::tick(PRUNE_INTERVAL).await;
        let now_s = uncorrected_s(settled_s(), limits::BATCH_RETENTION);
        if replica.known().batches.needs_pruning(now_s)
            && replica.is_leader()
            && let Err(error) = replica.write(BatchCommand::Prune { now_s }.into()).await
        {
            tracing::debug!(%error, "expired batch files are not deleted yet");
        }
    }
}
