//! Unix sockets over which the engine sends and receives KV, one for each transfer, and the queues between the
//! supervisor and the network.

use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use pomona_common::protocol::engine::EngineCommand;
use pomona_common::protocol::kv_permit::KvRequest;
use pomona_common::{NodeId, Request, StateFolder, limits};
use pomona_link::LinkError;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::{CancellationToken, DropGuard};

/// Six digits keep the path short enough: see [`StateFolder::kv_sockets`].
const SOCKET_NUMBERS: u32 = 1_000_000;
/// Time for the engine to connect, which it does between two steps.
const ENGINE_TIMEOUT: Duration = Duration::from_secs(10);

/// Listens for one connection of the engine. Dropping it removes the file.
pub(crate) struct EngineSocket {
    listener: UnixListener,
    path: PathBuf,
}

impl EngineSocket {
    pub(crate) async fn accept(self) -> io::Result<UnixStream> {
        Ok(self.listener.accept().await?.0)
    }
}

impl Drop for EngineSocket {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
    }
}

/// A sequence whose engine may connect for KV.
pub(crate) struct PendingFetch {
    pub(crate) request: KvRequest,
    pub(crate) socket: EngineSocket,
    /// Cancelled when the sequence ends.
    pub(crate) ended: CancellationToken,
    /// Set if the source is a stage in the node's own engine.
    pub(crate) own_engine: Option<SourceEngine>,
}

/// An authorised transfer that needs the engine as its source. Dropping it refuses the transfer.
pub(crate) struct PendingServe {
    pub(crate) request: KvRequest,
    pub(crate) reply: oneshot::Sender<EngineSocket>,
}

/// The node's engine as the source of transfers.
#[derive(Clone)]
pub(crate) struct SourceEngine(pub(crate) mpsc::Sender<PendingServe>);

impl SourceEngine {
    /// Has the engine connect for a transfer that is authorised.
    pub(crate) async fn connect(&self, request: KvRequest) -> Result<UnixStream, LinkError> {
        let connected = async {
            let (reply, socket) = oneshot::channel();
            self.0.send(PendingServe { request, reply }).await.ok()?;
            socket.await.ok()?.accept().await.ok()
        };
        let engine = tokio::time::timeout(ENGINE_TIMEOUT, connected).await;
        let engine = engine.map_err(|_| LinkError::Deadline(ENGINE_TIMEOUT))?;
        engine.ok_or_else(|| LinkError::Closed("no engine runs here that can serve this model".to_owned()))
    }
}

/// The supervisor's end of the queues.
pub(crate) struct KvSockets {
    folder: PathBuf,
    last_number: u32,
    fetches: mpsc::Sender<PendingFetch>,
    own_engine: SourceEngine,
    pub(crate) serves: mpsc::Receiver<PendingServe>,
}

/// The network's end of the queues. A node without a cluster drops it.
pub(crate) struct KvQueues {
    pub(crate) fetches: mpsc::Receiver<PendingFetch>,
    pub(crate) serves: mpsc::Sender<PendingServe>,
}

impl KvSockets {
    /// `state` is the machine's state folder.
    pub(crate) fn new(state: &Path) -> (Self, KvQueues) {
        let (fetch_sender, fetch_receiver) = mpsc::channel(limits::KV_PENDING_TRANSFERS);
        let (serve_sender, serve_receiver) = mpsc::channel(limits::KV_TRANSFERS);
        let sockets = Self {
            folder: StateFolder::new(state).kv_sockets(),
            last_number: 0,
            fetches: fetch_sender,
            own_engine: SourceEngine(serve_sender.clone()),
            serves: serve_receiver,
        };
        let queues = KvQueues { fetches: fetch_receiver, serves: serve_sender };
        (sockets, queues)
    }

    /// Prepares a fetch. Returns the engine's command, and a guard that ends the transfer when it is dropped.
    pub(crate) fn fetch(&mut self, sequence: u64, request: KvRequest) -> Option<(EngineCommand, DropGuard)> {
        let ended = CancellationToken::new();
        let socket = self.queue_fetch(request, None, &ended)?;
        Some((EngineCommand::FetchKv { sequence, socket }, ended.drop_guard()))
    }

    /// The same for a shared prefill on node `own`: a request fetches from all its stages, and a stage from the one
    /// before it.
    pub(crate) fn fetch_stages(
        &mut self,
        sequence: u64,
        request: &Request,
        own: NodeId,
    ) -> Option<(EngineCommand, DropGuard)> {
        let sources = match request.task.stage() {
            Some(stage) => Vec::from_iter(stage.upstream),
            None => request.hints.stages.clone(),
        };
        if sources.is_empty() {
            return None;
        }
        let ended = CancellationToken::new();
        let guard = ended.clone().drop_guard();
        let mut sockets = Vec::new();
        for source in sources {
            let wanted = KvRequest {
                request: request.id,
                source,
                model: request.model.clone(),
                weights: request.digests.weights.clone(),
                salt: request.cache_salt,
                pools: request.pools.clone(),
            };
            let own_engine = (source == own).then(|| self.own_engine.clone());
            sockets.push(self.queue_fetch(wanted, own_engine, &ended)?);
        }
        Some((EngineCommand::FetchStages { sequence, sockets }, guard))
    }

    /// Returns the path of the engine's socket.
    fn queue_fetch(
        &mut self,
        request: KvRequest,
        own_engine: Option<SourceEngine>,
        ended: &CancellationToken,
    ) -> Option<String> {
        let slot = self.fetches.clone().try_reserve_owned().ok()?;
        let (socket, path) = self.listen()?;
        slot.send(PendingFetch { request, socket, ended: ended.clone(), own_engine });
        Some(path)
    }

    /// Hands a socket to the transfer, and returns the engine's command.
    pub(crate) fn serve(&mut self, pending: PendingServe) -> Option<EngineCommand> {
        let (socket, path) = self.listen()?;
        pending.reply.send(socket).ok()?;
        Some(EngineCommand::ServeKv {
            socket: path,
            model: pending.request.model,
            weights: pending.request.weights,
            salt: pending.request.salt,
        })
    }

    fn listen(&mut self) -> Option<(EngineSocket, String)> {
        self.last_number = (self.last_number + 1) % SOCKET_NUMBERS;
        let path = self.folder.join(self.last_number.to_string());
        match bind(&self.folder, &path) {
            Ok(listener) => {
                let name = path.to_string_lossy().into_owned();
                Some((EngineSocket { listener, path }, name))
            }
            Err(error) => {
                tracing::warn!(%error, path = %path.display(), "cannot open a socket for KV, so the prompt is prefilled: check the disk, or use a state folder with a shorter path");
                None
            }
        }
    }
}

fn bind(folder: &Path, path: &Path) -> io::Result<UnixListener> {
    DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
    // The folder may be from a copy with other permissions.
    fs::set_permissions(folder, Permissions::from_mode(0o700))?;
    // A killed process leaves its sockets behind.
    let _ = fs::remove_file(path);
    UnixListener::bind(path)
}
