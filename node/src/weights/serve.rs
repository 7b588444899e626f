//! Serves weights to other nodes of the cluster, and hands their streams for KV to its server.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::sync::Arc;
use std::time::Duration;

use pomona_common::protocol::weights::{Manifest, WeightsRequest};
use pomona_common::{ModelName, NodeId};
use pomona_link::{Accepted, Endpoint, FrameReceiver, FrameSender, LinkError, Session, TransferThrottle};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::blocking;
use crate::kv::server::KvServer;
use crate::store::{Store, hub_origin};

/// Nodes that are served at once.
const MAX_SESSIONS: usize = 16;
/// Chunks of one node that are read and sent at once.
const MAX_STREAMS_PER_SESSION: usize = 8;
/// Timeout for a node's request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for the streams of an ended session to end by themselves.
const STREAM_END_TIMEOUT: Duration = Duration::from_millis(500);
const MARK_TIMEOUT: Duration = Duration::from_secs(2);
const MARK_POLL_INTERVAL: Duration = Duration::from_millis(50);

pub struct WeightsServer {
    endpoint: Arc<Endpoint>,
    store: Store,
    pace: TransferThrottle,
    /// Nodes that may be served; empty until a coordinator has listed them.
    members: watch::Receiver<Arc<BTreeSet<NodeId>>>,
    kv: Option<Arc<KvServer>>,
    /// Whether the owner declines copies now.
    declines: watch::Receiver<bool>,
}

impl WeightsServer {
    /// Serves from this store on this port.
    pub fn new(
        endpoint: Arc<Endpoint>,
        store: Store,
        pace: TransferThrottle,
        members: watch::Receiver<Arc<BTreeSet<NodeId>>>,
    ) -> Self {
        Self { endpoint, store, pace, members, kv: None, declines: watch::channel(false).1 }
    }

    pub(crate) fn with_kv(self, kv: Arc<KvServer>) -> Self {
        Self { kv: Some(kv), ..self }
    }

    pub(crate) fn with_owner(self, declines: watch::Receiver<bool>) -> Self {
        Self { declines, ..self }
    }

    /// Runs until the stop.
    pub async fn run(self: Arc<Self>, stop: CancellationToken) {
        let this = self;
        let mut sessions = JoinSet::new();
        loop {
            let incoming = tokio::select! {
                incoming = this.endpoint.accept() => incoming,
                _ = sessions.join_next(), if !sessions.is_empty() => continue,
                () = stop.cancelled() => return,
            };
            let Some(incoming) = incoming else {
                return;
            };
            if sessions.len() >= MAX_SESSIONS {
                continue;
            }
            let this = this.clone();
            sessions.spawn(async move {
                match incoming.finish().await {
                    Ok(Accepted::Session(session)) => this.serve(session).await,
                    Ok(Accepted::Joining(_) | Accepted::Renewing(_)) => {}
                    Err(error) => tracing::debug!(%error, "weights session refused"),
                }
            });
        }
    }

    /// Serves one node as long as it belongs to the cluster.
    async fn serve(&self, session: Session) {
        let Some(peer) = session.peer().role.node() else {
            return;
        };
        let mut members = self.members.clone();
        let shut_out = members.wait_for(|members| !members.contains(&peer));
        tokio::select! {
            // Checked first, so that a node that reads nothing cannot outlive its exclusion.
            biased;
            _ = shut_out => session.close("this node is not a member of the cluster"),
            () = self.answer(&session) => {}
        }
    }

    /// Serves peers that a coordinator has authenticated, over a session that this node has opened. Returns when the
    /// coordinator ends the session, which it does after a while without requests.
    pub async fn serve_through(&self, session: &Session) {
        self.answer(session).await;
    }

    async fn answer(&self, session: &Session) {
        let responder = Arc::new(Responder {
            session: session.clone(),
            store: self.store.clone(),
            pace: self.pace.clone(),
            slots: Semaphore::new(MAX_STREAMS_PER_SESSION),
            kv: self.kv.clone(),
            declines: self.declines.clone(),
        });
        let mut streams = JoinSet::new();
        loop {
            tokio::select! {
                stream = session.accept() => {
                    let Ok((send, receive)) = stream else {
                        break;
                    };
                    let responder = responder.clone();
                    streams.spawn(async move {
                        if let Err(error) = responder.respond(send, receive).await {
                            tracing::debug!(%error, "weights stream ended");
                        }
                    });
                }
                _ = streams.join_next(), if !streams.is_empty() => {}
            }
        }
        // A transfer of KV notices the end by itself, and logs its bytes.
        let ended = async { while streams.join_next().await.is_some() {} };
        let _ = tokio::time::timeout(STREAM_END_TIMEOUT, ended).await;
    }
}

/// Answers the streams of one session.
struct Responder {
    session: Session,
    store: Store,
    pace: TransferThrottle,
    /// For weights only, so that KV does not wait behind throttled chunks.
    slots: Semaphore,
    kv: Option<Arc<KvServer>>,
    declines: watch::Receiver<bool>,
}

impl Responder {
    /// Waits a moment, since a coordinator's order may overtake the facts in which it confirms a new mark.
    async fn may_send(&self, model: &ModelName) -> bool {
        let deadline = Instant::now() + MARK_TIMEOUT;
        while !self.store.may_send(model, &self.session.peer()) {
            if Instant::now() >= deadline {
                return false;
            }
            tokio::time::sleep(MARK_POLL_INTERVAL).await;
        }
        true
    }

    async fn respond(&self, mut send: FrameSender, mut receive: FrameReceiver) -> Result<(), LinkError> {
        let request = receive.expect::<WeightsRequest>(REQUEST_TIMEOUT).await?;
        let store = self.store.clone();
        // Dropping the stream without finishing it tells the peer that there is nothing.
        let nothing = |error: io::Error| LinkError::Closed(error.to_string());
        if let WeightsRequest::Manifest(model) | WeightsRequest::Chunk { model, .. } = &request
            && !self.may_send(model).await
        {
            return Err(LinkError::Closed("the model is not stored, or not public".to_owned()));
        }
        let declines = *self.declines.borrow();
        match request {
            WeightsRequest::Manifest(_) | WeightsRequest::Chunk { .. } if declines => {
                return Err(LinkError::Closed("the owner declines copies".to_owned()));
            }
            WeightsRequest::Manifest(model) => {
                tracing::info!(%model, "another node begins to copy the model");
                let _slot = self.slots.acquire().await;
                let read = blocking(move || {
                    let manifest = store.manifest(&model).map_err(io::Error::other)?;
                    Ok((manifest, hub_origin::read(&store.path(&model))))
                });
                let (manifest, origin) = read.await.map_err(nothing)?;

                send.send(&*manifest).await?;
                if let Some(origin) = origin {
                    // The receiver may have left after the manifest.
                    let _ = send.send(&origin).await;
                }
                send.finish();
            }
            WeightsRequest::Chunk { model, file, chunk } => {
                let _awake = pomona_clocks::stay_awake();
                let _slot = self.slots.acquire().await;
                let bytes = blocking(move || read(&store, &model, file, chunk)).await.map_err(nothing)?;
                self.pace.admit(bytes.len()).await;
                self.session.limit_queue();
                send.send_owned(bytes).await?;
                send.finish();
            }
            WeightsRequest::Kv(ticket) => {
                if let Some(kv) = &self.kv {
                    kv.serve(ticket, self.session.peer().role, (receive, send)).await;
                }
            }
        }
        Ok(())
    }
}

fn read(store: &Store, model: &ModelName, file: u16, chunk: u32) -> io::Result<Vec<u8>> {
    let manifest: Arc<Manifest> = store.manifest(model).map_err(io::Error::other)?;
    let wanted = manifest.files.get(usize::from(file));
    let range = wanted.and_then(|file| Some((file, file.range(chunk)?)));
    let (wanted, (at, len)) = range.ok_or_else(|| io::Error::other("no such chunk"))?;
    let mut file = File::open(store.path(model).join(&wanted.name))?;
    file.seek(SeekFrom::Start(at))?;
    let mut bytes = Vec::with_capacity(len);
    if file.take(len as u64).read_to_end(&mut bytes)? < len {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(bytes)
}
