//! The interface between dispatch and the machines that an ingress can ask.

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use pomona_common::{Accounting, Failure, NodeId, Request, ShedLevel};
use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::granted_stream::GrantedStream;

/// Migrated prompts are prefilled again, and many at a time would slow other requests.
const CONCURRENT_MIGRATIONS: usize = 4;

pub trait Targets: Clone + Send + Sync + 'static {
    type Target: Copy + Eq + Debug + Send + Sync;

    /// Asks targets that `seek` allows until one grants the answer; those in `avoid` last.
    fn select(
        &self,
        request: &Request,
        avoid: &[Self::Target],
    ) -> impl Future<Output = Result<(Self::Target, GrantedStream), Failure>> + Send;

    /// A new request in the form in which a target got it from [`Self::select`].
    fn as_sent_to(&self, _target: Self::Target, request: &Request) -> Request {
        request.clone()
    }

    /// Whether a model that no target has loaded is about to be.
    fn expects_model(&self, _generation: &Request) -> impl Future<Output = bool> + Send {
        std::future::ready(false)
    }

    /// Whether the way to other machines has fallen silent a moment ago, and may return.
    fn awaits_silent_target(&self) -> bool {
        false
    }

    /// Whether a target tries others itself before it fails an answer.
    fn tries_others(target: Self::Target) -> bool;

    /// Waits until a target sheds batch work at this level or above. Cancel-safe.
    fn sheds(&self, target: Self::Target, from: ShedLevel) -> impl Future<Output = ()> + Send;

    /// Waits until the first token of an interactive or background answer is late at its target, and would come sooner
    /// at another one. Cancel-safe.
    fn comes_late(
        &self,
        _target: Self::Target,
        _generation: &Request,
        _asked: Instant,
    ) -> impl Future<Output = ()> + Send {
        std::future::pending()
    }

    /// Waits until a target wants to hand over an interactive answer, also one that has begun. Cancel-safe.
    fn offloads(&self, _target: Self::Target, _generation: &Request) -> impl Future<Output = ()> + Send {
        std::future::pending()
    }

    /// Waits until a target is drained, by a command or for its lease. Cancel-safe.
    fn drains(&self, _target: Self::Target) -> impl Future<Output = ()> + Send {
        std::future::pending()
    }

    /// Waits until the engine of a target is silent, and returns the time until its kill. Cancel-safe.
    fn falls_silent(&self, _target: Self::Target) -> impl Future<Output = Duration> + Send {
        std::future::pending()
    }

    /// The node on which a job's line would end clearly sooner than at its target, and that has a free slot.
    fn faster_node(&self, _target: Self::Target, _line: &Request) -> Option<NodeId> {
        None
    }

    /// Waits until a request that is parked behind another model would get its own sooner elsewhere. Cancel-safe.
    fn finds_place(
        &self,
        _parked_on: Self::Target,
        _request: &Request,
        _has_returned: bool,
    ) -> impl Future<Output = ()> + Send {
        std::future::pending()
    }

    /// Notes an answer that finished, and that one machine generated from the first token on.
    fn ended(&self, _generation: &Request, _accounting: &Accounting) {}

    /// Notes a finished turn, moved or not: its answer is in `resume`, and its KV on `node`.
    fn answered(&self, _turn: &Request, _node: NodeId) {}

    /// Notes an answer that goes on at another node.
    fn moved(&self, _rest: &Request, _from: NodeId, _to: NodeId) {}

    /// The [`migration_permits`] of this process.
    fn migrations(&self) -> &Semaphore;
}

/// Permits for batch answers that look for a better target at once.
pub fn migration_permits() -> Arc<Semaphore> {
    Arc::new(Semaphore::new(CONCURRENT_MIGRATIONS))
}
