//! Has long turns copied to a second machine: the shell around `pomona_routing::standby`. Nothing of it is replicated,
//! so a restart loses the waiting copies. Each conversation's next turn makes up for that.

use std::time::Instant;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use pomona_api::GenerationStream;
use pomona_common::failure::InvalidCode;
use pomona_common::{Failure, FinishReason, MachineRole, NodeId, Request, Task};
use pomona_routing::PrefixHashes;
use pomona_routing::standby::{CopyOutcome, CopyQueue, DueCopy, NoCopy, Turn, refuses_copy};
use tokio::sync::Notify;

use super::Dispatcher;

#[derive(Default)]
pub(super) struct Copies {
    queue: Mutex<CopyQueue>,
    added: Notify,
}

impl Dispatcher {
    /// Queues the copy of a turn that this coordinator has dispatched.
    pub(super) fn queue_copy(&self, turn: &Request, holder: NodeId) {
        // Most answers are short, and are not even cloned.
        if refuses_copy(turn, MachineRole::Rack, false).is_none() {
            self.queue_turn(Turn { request: turn.clone(), holder, ingress: self.ingress, is_asked: false });
        }
    }

    /// Queues the copy that a node wants of a turn that it has answered itself. The stream ends at once.
    pub(super) fn accept_copy(&self, request: Request, source: NodeId) -> Result<GenerationStream, Failure> {
        if self.ingress != Some(source) {
            let why = "a node may ask only for copies of its own KV";
            return Err(Failure::invalid("", InvalidCode::InvalidValue, why));
        }
        self.queue_turn(Turn {
            request: Request { task: Task::Generate, ..request },
            holder: source,
            ingress: self.ingress,
            is_asked: true,
        });
        Ok(pomona_dispatch::taken_over(source))
    }

    /// Runs the queued copies. Dropping it cancels them.
    pub(crate) async fn run_copies(self) {
        let mut running = FuturesUnordered::new();
        loop {
            let next_due = {
                let mut queue = self.copies.queue.lock();
                while let Some(copy) = queue.next(self.began.elapsed()) {
                    running.push(self.run_copy(copy));
                }
                queue.next_due()
            };
            let wait = next_due.unwrap_or_default().saturating_sub(self.began.elapsed());
            tokio::select! {
                () = self.copies.added.notified() => {}
                Some(()) = running.next() => {}
                () = tokio::time::sleep(wait), if next_due.is_some() => {}
            }
        }
    }

    fn queue_turn(&self, turn: Turn) {
        if let Some(why) = self.replica.known().refuses_copy(&turn) {
            tracing::debug!(%why, "no standby copy");
            return;
        }
        self.copies.queue.lock().push(turn, self.began.elapsed());
        self.copies.added.notify_one();
    }

    async fn run_copy(&self, copy: DueCopy) {
        let outcome = match self.standby_targets(&copy.turn) {
            Ok(targets) => self.copy_to_first(&copy, targets).await,
            Err(why) => {
                tracing::debug!(request = %copy.turn.request.id, %why, "no standby copy");
                match why {
                    NoCopy::HolderAbsent | NoCopy::NoTarget => CopyOutcome::Pending,
                    _ => CopyOutcome::Done,
                }
            }
        };
        self.copies.queue.lock().finish(copy.turn.holder, outcome);
    }

    fn standby_targets(&self, turn: &Turn) -> Result<Vec<NodeId>, NoCopy> {
        self.decide(&turn.request, |cluster| cluster.standby_targets(turn))
    }

    fn note_copy(&self, turn: &Turn, target: NodeId) {
        let hashes = PrefixHashes::of(&turn.request);
        let is_of_laptop = self.replica.known().is_personal(turn.holder);
        let mut affinity = self.affinity.lock();
        // A turn that leaves its laptop is best continued where its copy is.
        if is_of_laptop {
            affinity.note(&hashes, target, self.began.elapsed());
        }
        affinity.note_standby(&hashes, target);
    }

    /// Copies to the first target whose disk cache has room.
    async fn copy_to_first(&self, copy: &DueCopy, targets: Vec<NodeId>) -> CopyOutcome {
        let (request, from, is_final) = (copy.turn.request.id, copy.turn.holder, copy.is_final);
        for to in targets {
            let Some(connected) = self.sessions.get(to) else {
                return CopyOutcome::Pending;
            };
            let began = Instant::now();
            match pomona_dispatch::request_copy(&connected.session, to, copy.request()).await {
                Ok((FinishReason::Stop, accounting)) => {
                    let (tokens, seconds) = (accounting.cached_tokens, began.elapsed().as_secs_f32());
                    tracing::info!(%request, %from, %to, tokens, seconds, is_final, "made a standby copy");
                    self.note_copy(&copy.turn, to);
                    return CopyOutcome::Done;
                }
                Ok((FinishReason::Length | FinishReason::Cancelled, _)) => {
                    tracing::info!(%request, %from, %to, "deferred a standby copy");
                    return CopyOutcome::Pending;
                }
                Err(error @ Failure::Invalid { code: InvalidCode::Unsupported, .. }) => {
                    tracing::debug!(%request, %to, %error, "a node takes no standby copies")
                }
                Err(error) => {
                    tracing::info!(%request, %from, %to, is_final, %error, "failed to make a standby copy");
                    return CopyOutcome::Pending;
                }
            }
        }
        CopyOutcome::Done
    }
}
