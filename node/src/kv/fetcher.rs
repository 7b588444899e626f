//! Connects the engine to the node that has the KV of a sequence: directly, or through a coordinator. Every failure
//! only closes the engine's socket, and the engine prefills.

#[cfg(test)]
mod tests;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use pomona_common::protocol::kv_permit::{KvRequest, KvTicket, KvVerdict};
use pomona_common::protocol::stream_request::StreamRequest;
use pomona_common::protocol::weights::WeightsRequest;
use pomona_common::{NodeId, limits};
use pomona_link::{Dialler, Identity, LinkError, Purpose, Session, splice_kv};
use tokio::net::UnixStream;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use crate::cluster::coordinators::Coordinators;
use crate::cluster::credentials::Credentials;
use crate::cluster::neighbours::Neighbours;
use crate::kv::sockets::{PendingFetch, SourceEngine};

/// Time for a coordinator's verdict; more than it waits for the source.
const VERDICT_TIMEOUT: Duration = Duration::from_secs(6);
const MAX_VERDICT_BYTES: usize = 4096;
/// Time for a direct handshake before the relay is used: a request waits meanwhile.
const DIRECT_DIAL_TIMEOUT: Duration = Duration::from_millis(500);

pub(crate) struct KvFetcher {
    id: NodeId,
    credentials: Arc<Credentials>,
    coordinators: Coordinators,
    neighbours: Neighbours,
    /// Not that of the control sessions, so that KV cannot fill the socket's buffer that tokens need.
    dialler: Dialler,
    direct_dial_timeout: Duration,
    slots: Semaphore,
}

/// A ticket, and where to show it.
struct Route {
    ticket: KvTicket,
    source: Option<SocketAddr>,
    coordinator: SocketAddr,
}

/// Facts about a transfer, for the log.
#[derive(Default)]
struct Progress {
    bytes: u64,
    path: Option<&'static str>,
}

impl KvFetcher {
    pub(crate) fn new(
        id: NodeId,
        credentials: Arc<Credentials>,
        coordinators: Coordinators,
        neighbours: Neighbours,
    ) -> Self {
        Self {
            id,
            credentials,
            coordinators,
            neighbours,
            dialler: Dialler::default(),
            direct_dial_timeout: DIRECT_DIAL_TIMEOUT,
            slots: Semaphore::new(limits::KV_TRANSFERS),
        }
    }

    /// Runs until the stop.
    pub(crate) async fn run(self, mut fetches: mpsc::Receiver<PendingFetch>, stop: CancellationToken) {
        let this = Arc::new(self);
        let mut pending = JoinSet::new();
        loop {
            tokio::select! {
                fetch = fetches.recv() => match fetch {
                    Some(fetch) if pending.len() < limits::KV_PENDING_TRANSFERS => {
                        pending.spawn(this.clone().fetch(fetch));
                    }
                    Some(_) => tracing::info!("too many requests wait for KV: this one is prefilled"),
                    None => return,
                },
                _ = pending.join_next(), if !pending.is_empty() => {}
                () = stop.cancelled() => return,
            }
        }
    }

    async fn fetch(self: Arc<Self>, pending: PendingFetch) {
        let PendingFetch { request, socket, ended, own_engine } = pending;
        // An engine that has enough of the prompt never connects.
        let Some(Ok(engine)) = ended.run_until_cancelled(socket.accept()).await else {
            return;
        };
        let (began, mut progress) = (Instant::now(), Progress::default());
        let transfer = async {
            match &own_engine {
                Some(source) => transfer_within(source, &request, engine, &mut progress).await,
                None => self.transfer(&request, engine, &mut progress).await,
            }
        };
        let outcome = ended.run_until_cancelled(transfer).await;
        let error = outcome.and_then(Result::err).map(tracing::field::display);
        let (Progress { bytes, path }, seconds) = (progress, began.elapsed().as_secs_f32());
        let (node, request) = (request.source, request.request);
        let what = if bytes > 0 { "KV" } else { "no KV" };
        tracing::info!(%request, %node, bytes, seconds, path, error, "fetched {what}");
    }

    async fn transfer(
        &self,
        request: &KvRequest,
        engine: UnixStream,
        progress: &mut Progress,
    ) -> Result<(), LinkError> {
        let slot = self.slots.try_acquire();
        let _slot = slot.map_err(|_| LinkError::Closed("too many transfers are running".into()))?;
        let route = self.authorise(request).await?;
        let identity = self.credentials.identity(self.id)?;
        let (session, path) = match self.dial_source(&route, &identity).await {
            Some(session) => (session, "direct"),
            None => {
                let relay = self.dialler.dial(route.coordinator, Purpose::RelayedWeights, &identity);
                (relay.await?, "relay")
            }
        };
        progress.path = Some(path);
        let (mut send, receive) = session.open().await?;
        send.send(&WeightsRequest::Kv(route.ticket)).await?;
        splice_kv((receive, send), engine.into_split(), &mut progress.bytes).await
    }

    /// Asks the coordinators in turn: for a rented node, only the one that sent the request vouches.
    async fn authorise(&self, request: &KvRequest) -> Result<Route, LinkError> {
        let message = StreamRequest::PermitKv(Box::new(request.clone()));
        let mut error = LinkError::Closed("no coordinator that can authorise a transfer is reachable".into());
        let mut reachable = self.coordinators.reachable();
        // The nearest is the best relay.
        reachable.sort_by_key(|coordinator| coordinator.rtt_us);
        for coordinator in reachable {
            let Some(session) = self.coordinators.session(coordinator.number) else {
                continue;
            };
            match ask(&session, &message).await {
                Ok(route) => return Ok(route),
                Err(refusal) => error = refusal,
            }
        }
        Err(error)
    }

    /// Dials all known addresses of the source at once.
    async fn dial_source(&self, route: &Route, identity: &Identity) -> Option<Session> {
        let source = route.ticket.source;
        let mut addresses = self.neighbours.addresses_of(source);
        addresses.retain(|address| Some(*address) != route.source);
        addresses.extend(route.source);
        let mut dials = FuturesUnordered::new();
        for address in addresses {
            dials.push(self.dialler.dial(address, Purpose::Weights, identity));
        }
        let first = async {
            while let Some(dialled) = dials.next().await {
                // KV cannot be verified, so another member at that address must not answer for the source.
                if let Ok(session) = dialled
                    && session.peer().role.node() == Some(source)
                {
                    return Some(session);
                }
            }
            None
        };
        timeout(self.direct_dial_timeout, first).await.ok().flatten()
    }
}

/// Connects the engine to a stage of its own, which needs no ticket.
async fn transfer_within(
    source: &SourceEngine,
    request: &KvRequest,
    target: UnixStream,
    progress: &mut Progress,
) -> Result<(), LinkError> {
    progress.path = Some("local");
    let source = source.connect(request.clone()).await?;
    splice_kv(source.into_split(), target.into_split(), &mut progress.bytes).await
}

async fn ask(coordinator: &Session, message: &StreamRequest) -> Result<Route, LinkError> {
    let reply = timeout(VERDICT_TIMEOUT, coordinator.call(message, MAX_VERDICT_BYTES)).await;
    let reply = reply.map_err(|_| LinkError::Deadline(VERDICT_TIMEOUT))??;
    match serde_json::from_slice(&reply).map_err(|error| LinkError::Closed(error.to_string()))? {
        KvVerdict::Granted { ticket, address } => {
            Ok(Route { ticket, source: address, coordinator: coordinator.remote_address() })
        }
        KvVerdict::Refused(why) => Err(LinkError::Refused(why)),
    }
}
