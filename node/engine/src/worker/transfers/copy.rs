//! Standby copies: KV of another node's turn goes from the wire to the disk. A copy has no row and is in no step.

mod job;

use std::collections::VecDeque;
use std::task::Poll;
use std::time::Duration;

use pomona_common::failure::InvalidCode;
use pomona_common::protocol::engine::EngineEvent;
use pomona_common::{Accounting, Failure, FinishReason, GenerationEvent, ModelName, Request};
use pomona_sched::SequenceId;

use super::blocks::layout;
use super::disk::DiskCache;
use super::parts::Parts;
use super::supersede::SavedTurns;
use crate::worker::events::{Disconnected, Events};
use job::{Ending, Job, Problem};

/// Copies that fetch at a time. Each holds two blocks in memory, and takes one of the node's few transfers.
const MAX_RUNNING: usize = 2;
/// With those that wait.
const MAX_COPIES: usize = 16;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_AFTER_S: u32 = 60;

#[derive(Debug)]
pub(crate) struct Copies {
    /// In the order of their arrival; the first ones run.
    jobs: VecDeque<(SequenceId, Job)>,
    /// The socket for the sequence that starts next.
    socket: Option<(SequenceId, String)>,
    progress_sent: Duration,
    /// The engine's build, for the accounting.
    build: String,
}

impl Copies {
    pub(super) fn new(build: String) -> Self {
        Self { jobs: VecDeque::new(), socket: None, progress_sent: Duration::ZERO, build }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.jobs.is_empty()
    }

    pub(crate) fn expect_fetch(&mut self, id: SequenceId, socket: &str) {
        self.socket = Some((id, socket.to_owned()));
    }

    /// Queues a copy, or returns why this engine takes none.
    pub(crate) fn accept(
        &mut self,
        id: SequenceId,
        request: Request,
        parts: Parts<'_>,
        now: Duration,
    ) -> Result<(), Failure> {
        let socket = self.socket.take().filter(|(owner, _)| *owner == id);
        let Some(lane) = parts.models.lane(&request.model) else {
            return Err(Failure::not_loaded(&request.model, "it is not loaded in this engine"));
        };
        if parts.tuner.is_short_of_memory {
            return Err(overloaded("this node is short of memory"));
        }
        if self.jobs.len() == MAX_COPIES {
            return Err(overloaded("too many standby copies are waiting on this node"));
        }
        let weights = &request.digests.weights;
        let chain = parts.chain(&request.model, weights, &layout(&lane.kv), request.cache_scope());
        let chain = chain.ok_or_else(|| failure(Problem::NoDiskCache))?;
        let socket = socket.map(|(_, socket)| socket);
        self.jobs.push_back((id, Job::new(request, socket, chain, lane, now)));
        Ok(())
    }

    /// Advances the running copies without waiting for anything, and reports those that end.
    pub(super) fn poll(
        &mut self,
        disk: &DiskCache,
        turns: &mut SavedTurns,
        events: &Events,
        now: Duration,
    ) -> Result<(), Disconnected> {
        for index in (0..self.jobs.len().min(MAX_RUNNING)).rev() {
            let (id, job) = &mut self.jobs[index];
            let id = *id;
            let result = match disk.store() {
                Some(store) => job.poll(store, turns, now),
                None => Poll::Ready(Err(Problem::NoDiskCache)),
            };
            let Poll::Ready(result) = result else {
                continue;
            };
            job.log_end(result);
            self.jobs.remove(index);
            let event = match result {
                Ok(Ending::Stored { tokens }) => self.finished(FinishReason::Stop, tokens),
                Ok(Ending::Deferred { tokens }) => self.finished(FinishReason::Length, tokens),
                Err(problem) => GenerationEvent::Failed(failure(problem)),
            };
            events.send_for(id, event)?;
        }
        if now >= self.progress_sent + PROGRESS_INTERVAL {
            self.progress_sent = now;
            for (id, _) in &self.jobs {
                events.send_for(*id, GenerationEvent::Progress)?;
            }
        }
        Ok(())
    }

    /// Tells the node that a copy was accepted. It needs no slot, so it is admitted at once.
    pub(crate) fn grant(id: SequenceId, events: &Events) -> Result<(), Disconnected> {
        events.send_for(id, GenerationEvent::Granted)?;
        events.send(EngineEvent::Admitted(id))
    }

    /// Ends the copy with this id, if there is one. Its complete blocks stay.
    pub(crate) fn cancel(&mut self, id: SequenceId, events: &Events) -> Result<(), Disconnected> {
        let Some(index) = self.jobs.iter().position(|(other, _)| *other == id) else {
            return Ok(());
        };
        self.jobs.remove(index);
        events.send_for(id, self.finished(FinishReason::Cancelled, 0))
    }

    /// Ends the copies of a model that is unloaded.
    pub(crate) fn fail_model(
        &mut self,
        model: &ModelName,
        failure: &Failure,
        events: &Events,
    ) -> Result<(), Disconnected> {
        for (id, _) in self.jobs.iter().filter(|(_, job)| job.model() == model) {
            events.send_failure(*id, failure.clone())?;
        }
        self.jobs.retain(|(_, job)| job.model() != model);
        Ok(())
    }

    /// The accounting has the tokens that the disk restores, and no time.
    fn finished(&self, reason: FinishReason, tokens: u32) -> GenerationEvent {
        let accounting = Accounting {
            prompt_tokens: tokens,
            cached_tokens: tokens,
            build: self.build.clone(),
            ..Accounting::default()
        };
        GenerationEvent::Finished { reason, accounting }
    }
}

fn failure(problem: Problem) -> Failure {
    match problem {
        Problem::NotOffered | Problem::Broken | Problem::Stalled => Failure::NodeLost,
        Problem::NoDiskCache => overloaded("this node has no disk cache for the key"),
        // The coordinator then tries the next rack machine.
        Problem::NoRoom => Failure::invalid(
            "",
            InvalidCode::Unsupported,
            "the disk cache takes no more copies: see `pomona cache`",
        ),
    }
}

fn overloaded(detail: &str) -> Failure {
    Failure::Overloaded { detail: detail.to_owned(), retry_after_s: RETRY_AFTER_S }
}
