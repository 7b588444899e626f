//! Resources that all jobs of one leadership share.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pomona_common::{BatchId, BatchOwner, Class, ModelName, ModelRecord, Request};
use pomona_decide::{BatchCommand, JobRecord, Reply};
use pomona_raft::{RaftError, Replica};
use tokio::sync::{Semaphore, watch};
use tokio::task::{JoinError, spawn_blocking};
use tokio::time::{Instant, sleep};

use super::members::{Members, Room};
use super::shares::Shares;
use crate::batches::blobs::{BlobError, Blobs};
use crate::coordinators::peers::Peers;
use crate::endpoint::backend::CoordinatorBackend;
use crate::error::CoordinatorError;

/// Time for which a segment collects lines.
const SEAL_DELAY: Duration = Duration::from_secs(2);
/// Least time between segments of any jobs, as each is a commit, which every coordinator syncs.
const COMMIT_INTERVAL: Duration = Duration::from_secs(1);
const PROPOSAL_RETRY_DELAY: Duration = Duration::from_millis(500);
/// Passes over whole inputs at a time. Each takes a core, and memory for an index.
const CONCURRENT_PASSES: usize = 2;

/// A reason to start a job again from the replicated state.
#[derive(Debug, thiserror::Error)]
pub(super) enum RunError {
    #[error(transparent)]
    Blob(#[from] BlobError),
    #[error(transparent)]
    Raft(#[from] RaftError),
    #[error(transparent)]
    Task(#[from] JoinError),
    #[error(transparent)]
    Coordinator(#[from] CoordinatorError),
    #[error("the cluster refused a change: {0}")]
    Refused(String),
    #[error("the batch has changed meanwhile")]
    Outdated,
}

impl From<io::Error> for RunError {
    fn from(error: io::Error) -> Self {
        Self::Blob(error.into())
    }
}

pub(super) struct Context {
    pub(super) backend: Arc<CoordinatorBackend>,
    pub(super) blobs: Blobs,
    pub(super) peers: Peers,
    members: Arc<Mutex<Members>>,
    shares: Mutex<Shares>,
    /// The job that may start a line now.
    turn: watch::Sender<Option<BatchId>>,
    next_commit: Mutex<Instant>,
    passes: Arc<Semaphore>,
}

impl Context {
    pub(super) fn new(
        backend: Arc<CoordinatorBackend>,
        blobs: Blobs,
        peers: Peers,
        members: Arc<Mutex<Members>>,
    ) -> Arc<Self> {
        Arc::new(Self {
            backend,
            blobs,
            peers,
            members,
            shares: Mutex::default(),
            turn: watch::Sender::new(None),
            next_commit: Mutex::new(Instant::now()),
            passes: Arc::new(Semaphore::new(CONCURRENT_PASSES)),
        })
    }

    pub(super) fn replica(&self) -> &Replica {
        &self.backend.replica
    }

    /// The record of a job that has not ended.
    pub(super) fn job(&self, id: BatchId) -> Option<JobRecord> {
        let state = self.replica().known();
        let job = state.batches.jobs.get(&id);
        job.filter(|job| !job.status.has_ended()).cloned()
    }

    /// The same, if it has exactly the segments that the caller knows of.
    pub(super) fn job_at(&self, id: BatchId, sealed: u64) -> Result<JobRecord, RunError> {
        let job = self.job(id).filter(|job| job.sealed == sealed);
        job.ok_or(RunError::Outdated)
    }

    /// The contexts that the cluster has for an owner's lines, by the latest reports.
    pub(super) fn room(&self, owner: BatchOwner, model: &ModelRecord) -> Room {
        let state = self.replica().known();
        let mut members = self.members.lock();
        members.observe(&state, &self.backend.sessions);
        members.room(&state, owner, model)
    }

    /// Has a member load the model that may hold an owner's waiting line of so many tokens.
    pub(super) async fn load_for(&self, owner: BatchOwner, model: &ModelName, room: &Room, tokens: u32) {
        let state = self.replica().known();

        let mut line = Request::new(model.clone());
        line.class = Class::Batch;
        line.pools = state.job_pools(owner);
        line.hints.is_job_line = true;
        line.hints.origin = state.job_origin(owner);
        line.hints.only_nodes = room.unloaded_for(tokens);
        if !line.hints.only_nodes.is_empty() {
            self.backend.dispatcher.place_for(&line).await;
        }
    }

    /// Ends the stops that keep a line of so many tokens waiting.
    pub(super) async fn resume_for(&self, model: &ModelName, room: &Room, tokens: u32) {
        let state = self.replica().known();
        let nodes = room.stops_in_the_way(tokens, |node| state.is_stopped_on(model, node));
        self.backend.dispatcher.resume(model, &nodes).await;
    }

    /// Changes the shares, and wakes the job whose turn it is then.
    pub(super) fn with_shares<T>(&self, change: impl FnOnce(&mut Shares) -> T) -> T {
        let mut shares = self.shares.lock();
        let result = change(&mut shares);
        let next = shares.next_job();
        self.turn.send_if_modified(|turn| std::mem::replace(turn, next) != next);
        result
    }

    pub(super) async fn wait_for_turn(&self, id: BatchId) {
        // The sender outlives this call.
        let _ = self.turn.subscribe().wait_for(|turn| *turn == Some(id)).await;
    }

    /// Reserves the time at which a segment that has just got its first line is sealed.
    pub(super) fn reserve_commit(&self) -> Instant {
        let mut next = self.next_commit.lock();
        let due = (Instant::now() + SEAL_DELAY).max(*next);
        *next = due + COMMIT_INTERVAL;
        due
    }

    /// Commits a command that is safe to repeat. It is retried for as long as this coordinator leads.
    pub(super) async fn propose(&self, command: BatchCommand) -> Result<(), RunError> {
        loop {
            match self.replica().write(command.clone().into()).await {
                Ok(Reply::Done | Reply::Unchanged) => return Ok(()),
                Ok(Reply::Refused(why)) => return Err(RunError::Refused(why)),
                Err(error) if !self.replica().is_leader() => return Err(error.into()),
                Err(error) => {
                    tracing::warn!(%error, lasting = true, "cannot commit the progress of a batch; retrying")
                }
            }
            sleep(PROPOSAL_RETRY_DELAY).await;
        }
    }

    /// Runs a blocking pass over a whole input.
    pub(super) async fn pass<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> Result<T, RunError> {
        let permit = self.passes.clone().acquire_owned().await;
        let result = spawn_blocking(move || {
            let _permit = permit;
            work()
        });
        Ok(result.await??)
    }
}

/// The time that jobs' windows end by. A clock that was set back may have dated a window that has just begun.
pub(super) fn window_now_s() -> u64 {
    pomona_clocks::uncorrected_s(pomona_clocks::settled_s(), pomona_common::limits::JOB_WINDOW)
}
