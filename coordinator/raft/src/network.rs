//! Calls between coordinators, over a [`Transport`] that the caller provides.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;

use openraft::error::{InstallSnapshotError, NetworkError, RPCError, RaftError, RemoteError, Unreachable};
use openraft::network::{Backoff, RPCOption};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse,
    VoteRequest, VoteResponse,
};
use openraft::{EmptyNode, Entry, EntryPayload, LogId, RaftNetwork, RaftNetworkFactory, Vote};
use pomona_common::lasting::EndOnPanic;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::Mutex;

use crate::TypeConfig;
use crate::tables::{decode, encode, encode_since};

/// Back-off before an unreachable coordinator is called again. It dials by itself when it is back, and an attempt
/// without a session costs nothing.
const RPC_RETRY_DELAY: std::time::Duration = std::time::Duration::from_millis(100);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RpcKind {
    /// Raft's AppendEntries, which also carries heartbeats.
    Append,
    Vote,
    /// One chunk of a snapshot.
    Snapshot,
    /// A command for the leader to commit.
    Write,
    /// The index up to which the leader's state is current.
    ReadIndex,
    /// The end of a coordinator's log, and the cluster's members by that log.
    LogStatus,
    /// The whole state of a coordinator, for one that was restored from a copy.
    FullState,
    /// The random id of the process that answers.
    Instance,
    /// Whether a coordinator waits to catch up, and the digests of its latest states.
    Health,
    /// Whether a coordinator would vote for the caller now.
    PreVote,
}

/// Why a call has no answer.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// There is no session with that coordinator, so the call was not sent.
    #[error("coordinator is not connected")]
    NotConnected,
    /// The coordinator may have received the call.
    #[error("coordinator did not answer")]
    Unanswered(#[source] io::Error),
}

/// Sends calls to other coordinators and returns their answers. Must set a deadline.
pub trait Transport: Clone + Send + Sync + 'static {
    /// Coordinators that have a session with this one.
    fn peers(&self) -> Vec<u64>;

    /// Newest version of stored values that a coordinator reads, as last reported, even if it is disconnected now.
    /// `None` if it has not connected since the start.
    fn version(&self, peer: u64) -> Option<u16>;

    fn call(
        &self,
        peer: u64,
        kind: RpcKind,
        body: Vec<u8>,
    ) -> impl Future<Output = Result<Vec<u8>, CallError>> + Send;
}

type RpcFuture = Pin<Box<dyn Future<Output = Result<Vec<u8>, CallError>> + Send>>;

/// A [`Transport`] with its type erased.
#[derive(Clone)]
pub(crate) struct Caller(Arc<dyn Calls>);

trait Calls: Send + Sync {
    fn peers(&self) -> Vec<u64>;
    fn version(&self, peer: u64) -> Option<u16>;
    fn call(&self, peer: u64, kind: RpcKind, body: Vec<u8>) -> RpcFuture;
}

impl<T: Transport> Calls for T {
    fn peers(&self) -> Vec<u64> {
        Transport::peers(self)
    }

    fn version(&self, peer: u64) -> Option<u16> {
        Transport::version(self, peer)
    }

    fn call(&self, peer: u64, kind: RpcKind, body: Vec<u8>) -> RpcFuture {
        let transport = self.clone();
        Box::pin(async move { Transport::call(&transport, peer, kind, body).await })
    }
}

impl Caller {
    pub(crate) fn new(transport: impl Transport) -> Self {
        Self(Arc::new(transport))
    }

    pub(crate) fn peers(&self) -> Vec<u64> {
        self.0.peers()
    }

    pub(crate) fn version(&self, peer: u64) -> Option<u16> {
        self.0.version(peer)
    }

    pub(crate) fn call(&self, peer: u64, kind: RpcKind, body: Vec<u8>) -> RpcFuture {
        self.0.call(peer, kind, body)
    }
}

pub(crate) struct Network {
    caller: Caller,
    /// openraft's core owns this, and reports no panic in its metrics.
    _lasting: EndOnPanic,
}

impl Network {
    pub(crate) fn new(caller: Caller) -> Self {
        Self { caller, _lasting: EndOnPanic }
    }
}

pub(crate) struct Peer {
    caller: Caller,
    id: u64,
    /// Never locked: the mutex only makes the future `Sync`.
    transfer: Mutex<Option<Transfer>>,
    /// openraft would not restart a task of replication.
    _lasting: EndOnPanic,
}

/// A call with entries. It outlives openraft's deadline, and the retry waits for its answer: large entries on a slow
/// line would otherwise start over for ever.
struct Transfer {
    vote: Vote<u64>,
    previous: Option<LogId<u64>>,
    last: LogId<u64>,
    answer: RpcFuture,
}

impl Transfer {
    /// Whether `request` begins with the same entries. A leader's log only grows within its term.
    fn is_prefix_of(&self, request: &AppendEntriesRequest<TypeConfig>) -> bool {
        self.vote == request.vote
            && self.previous == request.prev_log_id
            && request.entries.iter().any(|entry| entry.log_id == self.last)
    }
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Peer;

    async fn new_client(&mut self, id: u64, _: &EmptyNode) -> Peer {
        Peer { caller: self.caller.clone(), id, transfer: Mutex::new(None), _lasting: EndOnPanic }
    }
}

/// Lowest version that can read a log entry. Entries without a command can be read by all.
pub(crate) fn since(entry: &Entry<TypeConfig>) -> u8 {
    match &entry.payload {
        EntryPayload::Normal(proposal) => proposal.command.since(),
        EntryPayload::Blank | EntryPayload::Membership(_) => 0,
    }
}

type RpcError<E> = RPCError<u64, EmptyNode, RaftError<u64, E>>;

impl Peer {
    #[expect(clippy::result_large_err, reason = "openraft's traits return this error")]
    async fn call<Q, A, E>(&self, kind: RpcKind, request: &Q) -> Result<A, RpcError<E>>
    where
        Q: Serialize,
        A: DeserializeOwned,
        E: std::error::Error + DeserializeOwned,
    {
        let body = encode(request).map_err(|error| NetworkError::new(&error))?;
        let mut answer = self.caller.call(self.id, kind, body);
        receive(self.id, &mut answer).await
    }
}

#[expect(clippy::result_large_err, reason = "openraft's traits return this error")]
async fn receive<A, E>(peer: u64, answer: &mut RpcFuture) -> Result<A, RpcError<E>>
where
    A: DeserializeOwned,
    E: std::error::Error + DeserializeOwned,
{
    let bytes = answer.await.map_err(|error| Unreachable::new(&error))?;
    let decoded: Result<A, RaftError<u64, E>> = decode(&bytes).map_err(|error| NetworkError::new(&error))?;
    decoded.map_err(|error| RPCError::RemoteError(RemoteError::new(peer, error)))
}

impl RaftNetwork<TypeConfig> for Peer {
    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<AppendEntriesResponse<u64>, RpcError<openraft::error::Infallible>> {
        // A read check must not get the answer to an earlier call.
        let Some(last) = request.entries.last().map(|entry| entry.log_id) else {
            return self.call(RpcKind::Append, &request).await;
        };
        let slot = self.transfer.get_mut();
        let transfer = match slot.take() {
            Some(running) if running.is_prefix_of(&request) => running,
            _ => {
                let since = request.entries.iter().map(since).max().unwrap_or_default();
                let body = encode_since(&request, since).map_err(|error| NetworkError::new(&error))?;
                Transfer {
                    vote: request.vote,
                    previous: request.prev_log_id,
                    last,
                    answer: self.caller.call(self.id, RpcKind::Append, body),
                }
            }
        };
        let sent = transfer.last;
        let transfer = slot.insert(transfer);
        let response: Result<AppendEntriesResponse<u64>, RpcError<openraft::error::Infallible>> =
            receive(self.id, &mut transfer.answer).await;
        *slot = None;
        match response? {
            AppendEntriesResponse::Success if sent != last => {
                Ok(AppendEntriesResponse::PartialSuccess(Some(sent)))
            }
            other => Ok(other),
        }
    }

    async fn install_snapshot(
        &mut self,
        request: InstallSnapshotRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<InstallSnapshotResponse<u64>, RpcError<InstallSnapshotError>> {
        self.call(RpcKind::Snapshot, &request).await
    }

    async fn vote(
        &mut self,
        request: VoteRequest<u64>,
        _option: RPCOption,
    ) -> Result<VoteResponse<u64>, RpcError<openraft::error::Infallible>> {
        self.call(RpcKind::Vote, &request).await
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(std::iter::repeat(RPC_RETRY_DELAY))
    }
}
