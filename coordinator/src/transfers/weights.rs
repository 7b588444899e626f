//! Relays weights and KV between nodes that cannot reach each other. Both dial this coordinator: the receiver opens
//! streams as it would with a node, and the source is asked over its control session to dial. The receiver verifies the
//! chunks; the relay checks that the cluster accepts both nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use pomona_common::protocol::kv_permit::KvTicket;
use pomona_common::protocol::weights::{CHUNK_BYTES, DAMAGED_CLOSE_REASON, WeightsRequest};
use pomona_common::{ModelName, NodeId, limits};
use pomona_link::{Forwarding, FrameReceiver, FrameSender, LinkError, Session, TransferThrottle, splice_kv};
use pomona_raft::Replica;
use tokio::sync::{Notify, Semaphore};
use tokio::task::JoinSet;

use crate::nodes::connected::Connected;
use crate::nodes::inventory::inventory;
use crate::nodes::sessions::{Sessions, refusal};
use crate::nodes::unpublished::awaits_operator;
use pomona_decide::may_know;

/// Chunks relayed at once for all nodes: at most 64 MiB in flight.
const MAX_RELAYED_CHUNKS: usize = 16;
/// Transfers of KV relayed at once for all nodes, each with some 3 MiB of buffers.
const MAX_RELAYED_KV_TRANSFERS: usize = 4 * limits::KV_TRANSFERS;
/// Open streams of one node, queued ones included.
const MAX_STREAMS_PER_NODE: usize = 64;
/// Time limit for a node's request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Time that a source has to dial before it is asked again.
const SOURCE_DIAL_INTERVAL: Duration = Duration::from_secs(1);
/// Time after which all holders are asked, and not only the preferred ones.
const PREFERRED_SOURCE_TIME: Duration = Duration::from_secs(3);
const SOURCE_DIAL_TIMEOUT: Duration = Duration::from_secs(8);
/// A process that stops ends its streams just before their session.
const SESSION_END_DELAY: Duration = Duration::from_millis(250);
/// Longest time without progress. A first manifest takes as long as reading the model.
const STALL_TIMEOUT: Duration = Duration::from_mins(5);
/// Time without requests after which a session is closed.
const IDLE_TIMEOUT: Duration = Duration::from_mins(1);
/// Longest life of a session. A node that still needs one dials again, with a current certificate.
const MAX_SESSION_AGE: Duration = Duration::from_hours(1);

pub(crate) struct WeightsRelay {
    sessions: Arc<Sessions>,
    replica: Replica,
    /// Newest session of each node that serves weights.
    open: Mutex<BTreeMap<NodeId, Open>>,
    came: Notify,
    slots: Semaphore,
    kv_slots: Semaphore,
    pace: TransferThrottle,
    turn: AtomicUsize,
    /// For a node whose last session brought a wrong chunk: the sources of that session.
    suspects: Mutex<BTreeMap<NodeId, BTreeSet<NodeId>>>,
}

/// The session of a node that wants weights or KV.
struct Asker {
    node: NodeId,
    session: Session,
    suspects: BTreeSet<NodeId>,
    sources: Mutex<BTreeSet<NodeId>>,
}

/// Holders with the lowest rank are asked first.
#[derive(Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    is_suspect: bool,
    /// Only for a manifest, which the record of the hub's commit follows.
    lacks_hub_origin: bool,
    is_far: bool,
}

impl Asker {
    fn rank(&self, request: &WeightsRequest, id: NodeId, holder: &Connected) -> Rank {
        Rank {
            is_suspect: self.suspects.contains(&id),
            lacks_hub_origin: matches!(
                request,
                WeightsRequest::Manifest(model) if !holder.snapshot().store.hub_models.contains(model)
            ),
            is_far: holder.session.is_far(),
        }
    }

    /// Lets the node wait for a source. A stream that ends alone tells it that a source has refused.
    fn interrupt(&self) {
        self.session.close("no source is connected");
    }
}

struct Open {
    session: Session,
    /// Held by every stream that is relayed from there.
    in_use: Arc<()>,
    used: Instant,
}

impl Open {
    fn is_idle(&self) -> bool {
        Arc::strong_count(&self.in_use) == 1 && self.used.elapsed() >= IDLE_TIMEOUT
    }
}

/// Whether a source whose stream has failed is gone, and has not refused.
async fn has_ended(source: &Session) -> bool {
    tokio::time::timeout(SESSION_END_DELAY, source.ended()).await.is_ok()
}

impl WeightsRelay {
    pub(crate) fn new(sessions: Arc<Sessions>, replica: Replica) -> Self {
        // Weights are throttled while answers pass through here.
        let others = sessions.clone();
        let pace = TransferThrottle::new(move || others.any_in_flight());
        Self {
            sessions,
            replica,
            open: Mutex::default(),
            came: Notify::new(),
            slots: Semaphore::new(MAX_RELAYED_CHUNKS),
            kv_slots: Semaphore::new(MAX_RELAYED_KV_TRANSFERS),
            pace,
            turn: AtomicUsize::new(0),
            suspects: Mutex::default(),
        }
    }

    /// Serves a node that wants weights, until the session ends.
    pub(crate) async fn serve(self: &Arc<Self>, session: Session) {
        let Some(node) = session.peer().role.node() else {
            return;
        };
        let suspects = self.suspects.lock().get(&node).cloned().unwrap_or_default();
        let asker = Arc::new(Asker { node, session: session.clone(), suspects, sources: Mutex::default() });
        self.guard(node, &session, self.answer(&asker)).await;
    }

    /// Keeps the session of a node that serves weights while others request them.
    pub(crate) async fn take(&self, session: Session) {
        let Some(node) = session.peer().role.node() else {
            return;
        };
        let open = Open { session: session.clone(), in_use: Arc::new(()), used: Instant::now() };
        if let Some(older) = self.open().insert(node, open) {
            older.session.close("replaced by a newer session");
        }
        self.came.notify_waiters();
        let kept = async {
            tokio::select! {
                _ = session.ended() => "the node has left",
                () = self.idle(node) => "idle timeout",
            }
        };
        self.guard(node, &session, kept).await;
        let mut open = self.open();
        if open.get(&node).is_some_and(|now| now.session.stable_id() == session.stable_id()) {
            open.remove(&node);
        }
    }

    /// Runs `work` until it returns a reason, the cluster refuses the node, or `MAX_SESSION_AGE` has passed. Then
    /// closes the session.
    async fn guard(&self, node: NodeId, session: &Session, work: impl Future<Output = &'static str>) {
        let why = tokio::select! {
            // Runs beside `work`, so that a revoked node cannot stay by reading nothing.
            biased;
            why = refusal(&self.replica, node, session.peer().key) => why,
            () = tokio::time::sleep(MAX_SESSION_AGE) => "session reached its maximum age",
            why = work => why,
        };
        session.close(why);
    }

    /// Waits until a node has had no requests for a while.
    async fn idle(&self, node: NodeId) {
        let mut checks = tokio::time::interval(IDLE_TIMEOUT);
        loop {
            checks.tick().await;
            if self.open().get(&node).is_none_or(Open::is_idle) {
                return;
            }
        }
    }

    fn open(&self) -> MutexGuard<'_, BTreeMap<NodeId, Open>> {
        self.open.lock()
    }

    async fn answer(self: &Arc<Self>, asker: &Arc<Asker>) -> &'static str {
        let mut streams = JoinSet::new();
        let mut checks = tokio::time::interval(IDLE_TIMEOUT);
        let mut asked = Instant::now();
        loop {
            tokio::select! {
                stream = asker.session.accept() => {
                    let (send, receive) = match stream {
                        Ok(stream) => stream,
                        Err(reason) => {
                            self.note_end(asker, &reason);
                            return "the node has left";
                        }
                    };
                    asked = Instant::now();
                    if streams.len() >= MAX_STREAMS_PER_NODE {
                        continue;
                    }
                    let (this, asker) = (self.clone(), asker.clone());
                    streams.spawn(async move {
                        if let Err(error) = this.pass(&asker, send, receive).await {
                            tracing::info!(node = %asker.node, %error, "failed to relay weights or KV");
                        }
                    });
                }
                _ = streams.join_next(), if !streams.is_empty() => {}
                _ = checks.tick() => if streams.is_empty() && asked.elapsed() >= IDLE_TIMEOUT {
                    return "idle timeout";
                }
            }
        }
    }

    /// Only the receiver checks chunks, and cannot tell which holder has sent a wrong one.
    fn note_end(&self, asker: &Asker, reason: &LinkError) {
        let (sources, mut suspects) = (asker.sources.lock().clone(), self.suspects.lock());
        if reason.to_string().contains(DAMAGED_CLOSE_REASON) {
            let state = self.replica.known();
            suspects.retain(|id, _| state.nodes.contains_key(id));
            suspects.insert(asker.node, sources);
        } else if !sources.is_empty() {
            suspects.remove(&asker.node);
        }
    }

    /// Passes one request to a node that can answer it, and the answer back.
    async fn pass(
        &self,
        asker: &Asker,
        send: FrameSender,
        mut receive: FrameReceiver,
    ) -> Result<(), LinkError> {
        let request = receive.expect::<WeightsRequest>(REQUEST_TIMEOUT).await?;
        match &request {
            WeightsRequest::Manifest(model) | WeightsRequest::Chunk { model, .. } => {
                self.pass_weights(asker, model, &request, send).await
            }
            WeightsRequest::Kv(ticket) => self.pass_kv(asker.node, *ticket, (receive, send)).await,
        }
    }

    async fn pass_weights(
        &self,
        asker: &Asker,
        model: &ModelName,
        request: &WeightsRequest,
        mut send: FrameSender,
    ) -> Result<(), LinkError> {
        let _slot = self.slots.acquire().await;
        asker.session.limit_queue();

        let (mut tried, mut was_refused) = (BTreeSet::new(), false);
        loop {
            let holders = || {
                let mut holders = self.holders(asker.node, model);
                holders.retain(|id, _| !tried.contains(id));
                holders
            };
            let rank = |id: NodeId, holder: &Connected| asker.rank(request, id, holder);
            let Some((source, node, _in_use)) = self.source(holders, rank).await else {
                if !was_refused {
                    asker.interrupt();
                }
                return Err(LinkError::Closed(format!("no node serves `{model}` through this coordinator")));
            };
            if matches!(request, WeightsRequest::Chunk { .. }) {
                asker.sources.lock().insert(node);
            }

            let mut bytes = 0;
            match self.forward(request, &source, &mut send, &mut bytes).await {
                Ok(()) => {
                    send.finish();
                    return Ok(());
                }
                // This source is gone, lacks the data or cannot read it: try the next one.
                Err(error) if bytes == 0 => {
                    tracing::info!(%node, %error, %model, "the node does not serve a model that it reported as stored");
                    was_refused |= !has_ended(&source).await;
                    tried.insert(node);
                }
                Err(error) => {
                    if has_ended(&source).await {
                        asker.interrupt();
                    }
                    return Err(error);
                }
            }
        }
    }

    async fn forward(
        &self,
        request: &WeightsRequest,
        source: &Session,
        send: &mut FrameSender,
        bytes: &mut u64,
    ) -> Result<(), LinkError> {
        let (mut ask, mut answer) = source.open().await?;
        ask.send(request).await?;
        ask.finish();

        let forwarding = Forwarding {
            throttle: Some(&self.pace),
            max_bytes: CHUNK_BYTES.max(limits::MANIFEST_FRAME_BYTES as u64),
            stall_timeout: STALL_TIMEOUT,
        };
        forwarding.copy(&mut answer, send, bytes).await
    }

    /// Connects the target of a ticket with its source, which checks the ticket.
    async fn pass_kv(
        &self,
        asker: NodeId,
        ticket: KvTicket,
        target: (FrameReceiver, FrameSender),
    ) -> Result<(), LinkError> {
        let refused = |why: &str| LinkError::Closed(why.to_owned());
        if ticket.target != asker {
            return Err(refused("the permit for KV is another node's"));
        }
        let slot = self.kv_slots.try_acquire();
        let _slot = slot.map_err(|_| refused("too many transfers of KV are running"))?;
        let holder = || {
            let mut nodes = self.sessions.all();
            nodes.retain(|id, _| *id == ticket.source);
            nodes
        };
        let source = self.source(holder, |_, _| Rank::default()).await;
        let (source, _, _in_use) = source.ok_or_else(|| refused("the source of the KV is not reachable"))?;
        let (mut send, receive) = source.open().await?;
        send.send(&WeightsRequest::Kv(ticket)).await?;
        splice_kv((receive, send), target, &mut 0).await
    }

    /// Session with one of the best holders, or with any if those do not dial. Connected ones take turns; if there is
    /// none, all are asked to dial.
    async fn source(
        &self,
        holders: impl Fn() -> BTreeMap<NodeId, Arc<Connected>>,
        rank: impl Fn(NodeId, &Connected) -> Rank,
    ) -> Option<(Session, NodeId, Arc<()>)> {
        let began = Instant::now();
        while began.elapsed() < SOURCE_DIAL_TIMEOUT {
            let came = self.came.notified();
            let mut holders = holders();
            let best = holders.iter().map(|(id, holder)| rank(*id, holder)).min()?;
            if began.elapsed() < PREFERRED_SOURCE_TIME {
                holders.retain(|id, holder| rank(*id, holder) <= best);
            }

            if let Some(there) = self.next_of(&holders) {
                return Some(there);
            }
            for holder in holders.values() {
                holder.give.notify_one();
            }
            let _ = tokio::time::timeout(SOURCE_DIAL_INTERVAL, came).await;
        }
        None
    }

    /// Next connected source, in turn.
    fn next_of(&self, holders: &BTreeMap<NodeId, Arc<Connected>>) -> Option<(Session, NodeId, Arc<()>)> {
        let mut open = self.open();
        let is_there = |id: &&NodeId| open.get(id).is_some_and(|open| open.session.is_open());
        let there: Vec<NodeId> = holders.keys().filter(is_there).copied().collect();
        let turn = self.turn.fetch_add(1, Ordering::Relaxed);
        let id = *there.get(turn.checked_rem(there.len())?)?;
        let next = open.get_mut(&id)?;
        next.used = Instant::now();
        Some((next.session.clone(), id, next.in_use.clone()))
    }

    /// Other nodes that serve the catalogue's version of a model, or an ordered update, through here.
    fn holders(&self, asker: NodeId, model: &ModelName) -> BTreeMap<NodeId, Arc<Connected>> {
        let state = self.replica.known();
        if !may_know(&state, asker, model) {
            return BTreeMap::new();
        }
        let updates = self.sessions.version_orders.of(asker, &state, || inventory(&self.sessions));
        let update = updates.iter().find(|copy| copy.record.name == *model);
        // An update is ordered only where it may go.
        if update.is_none() && awaits_operator(&state, &self.sessions, asker, model) {
            return BTreeMap::new();
        }
        let mut nodes = self.sessions.all();
        nodes.retain(|id, node| {
            let has_it = match update {
                Some(copy) => copy.sources.contains(id),
                None => state.catalogue.get(model).is_some_and(|record| node.snapshot().keeps(record)),
            };
            has_it && *id != asker && node.gives_through()
        });

        self.sessions.with_orders(asker, |book| nodes.retain(|id, _| book.permits(model, *id)));
        nodes
    }
}
