//! Fetches a model from other nodes.

use std::fs;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use pomona_common::protocol::weights::{Manifest, WeightsRequest};
use pomona_common::{ModelRecord, durable};
use pomona_link::{Endpoint, Identity, LinkError, Purpose, Session, TransferThrottle, any_port_toward};
use pomona_store::StoreError;
use tokio::task::JoinSet;

use super::blocking;
use super::partial::Partial;
use super::work::{Piece, Work};
use crate::store::record::{set_history, write_version};
use crate::store::{NameCollision, check_name, fetch_folder, folder_of_name};

/// Nodes that are asked at once.
const MAX_SOURCES: usize = 4;
/// Chunks in flight per node.
const CHUNKS_PER_SOURCE: usize = 4;
/// Longest silence within a chunk. Nodes are slow while their engine works.
const CHUNK_SILENCE: Duration = Duration::from_secs(60);
/// Timeout of a manifest: a node reads the whole model for its first one.
const MANIFEST_TIMEOUT: Duration = Duration::from_secs(300);
/// Poll interval for pieces that failed elsewhere.
const PIECE_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Sources of a model.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WeightSources {
    /// Nodes, all at once.
    Nodes(Vec<SocketAddr>),
    /// Coordinators that relay the model, which is slower. Only the first that works is used: all of them ask the same
    /// nodes, and share their links with token streams.
    Coordinators(Vec<SocketAddr>),
}

/// Why a model was not fetched.
#[derive(Debug, thiserror::Error)]
pub enum FetchError {
    #[error("no node serves `{0}`: {1}")]
    NoSource(String, String),
    /// All sources failed midway. What was fetched is kept, and some of it is new.
    #[error("the transfer of `{0}` is incomplete: {1}")]
    Broken(String, String),
    #[error("cannot write the model; is the disk full?")]
    Io(#[from] io::Error),
    #[error("the copy needs {} MB more of disk, and {} MB are free", need.div_ceil(1_000_000), free / 1_000_000)]
    NoDisk { need: u64, free: u64 },
    #[error("`{0}` does not match the catalogue's digest, and was removed")]
    OtherContents(String),
    #[error("the received files are not a valid model")]
    Store(#[from] StoreError),
    #[error(transparent)]
    Collision(#[from] NameCollision),
}

/// Reason for closing the session with a node that sent wrong data.
const DAMAGED_CLOSE_REASON: &str = "chunk digest mismatch";

/// Fetches a model into the store, resuming an earlier attempt. `progress` gets the bytes fetched and the total.
///
/// # Errors
/// No source has the model, all failed midway, the disk is full, the content is not the catalogue's, or the name collides.
pub async fn fetch(
    models: &Path,
    record: &ModelRecord,
    sources: &WeightSources,
    identity: &Identity,
    pace: &TransferThrottle,
    progress: impl Fn(u64, u64) + Send + Sync + 'static,
) -> Result<(), FetchError> {
    check_name(models, &record.name)?;
    let name = record.name.to_string();
    let (sessions, manifest) =
        reach(sources, identity, record).await.map_err(|why| FetchError::NoSource(name.clone(), why))?;
    let _awake = pomona_clocks::stay_awake();
    let folder = fetch_folder(models, &record.name);
    let (at, listed) = (folder.clone(), manifest.clone());
    let earlier = record.name.next_version_of().map(|_| folder_of_name(models, &record.name));
    let (partial, missing) = blocking(move || {
        if let Some(earlier) = earlier {
            seed(&at, &earlier, &listed)?;
        }
        let partial = Partial::open(&at, listed)?;
        let missing = partial.missing()?;
        Ok((partial, missing))
    })
    .await?;
    let absent: u64 = missing.iter().map(|piece| partial.len(*piece) as u64).sum();
    let total = manifest.bytes();
    // An update overwrites the files of the version before.
    let need = absent.min(total.saturating_sub(partial.allocated_bytes()?));
    if let Some(free) = pomona_probe::disk_free(&folder).filter(|free| *free < need) {
        return Err(FetchError::NoDisk { need, free });
    }

    let job = Arc::new(Job {
        record: record.clone(),
        partial,
        work: Mutex::new(Work::new(missing)),
        pace: pace.clone(),
        arrived: Mutex::new(total - absent),
        total,
        progress: Box::new(progress),
    });
    let mut why = String::new();
    let mut workers = JoinSet::new();
    for session in sessions {
        for _ in 0..CHUNKS_PER_SOURCE {
            workers.spawn(job.clone().take_from(session.clone()));
        }
    }
    while let Some(ended) = workers.join_next().await {
        match ended {
            Ok(Ok(())) => {}
            // The real cause: the node's other workers fail because its session was closed, and may report first.
            Ok(Err(TransferError::Damaged)) => why = DAMAGED_CLOSE_REASON.into(),
            Ok(Err(TransferError::Source(reason))) if why.is_empty() => why = reason,
            Ok(Err(TransferError::Source(_))) => {}
            Ok(Err(TransferError::Disk(error))) => return Err(error.into()),
            Err(error) => why = error.to_string(),
        }
    }
    if !job.work().is_done() {
        let none_came = job.fetched_bytes() == total - absent;
        return Err(if none_came { FetchError::NoSource(name, why) } else { FetchError::Broken(name, why) });
    }
    let (models, record) = (models.to_owned(), record.clone());
    tokio::task::spawn_blocking(move || settle(&job, &models, &folder, &record))
        .await
        .map_err(io::Error::other)?
}

/// Begins an update's copy with the files of the version before, so that only changed chunks cross the network.
fn seed(folder: &Path, earlier: &Path, manifest: &Manifest) -> io::Result<()> {
    fs::create_dir_all(folder)?;
    for file in &manifest.files {
        let (from, to) = (earlier.join(&file.name), folder.join(&file.name));
        if !to.exists() && fs::metadata(&from).is_ok_and(|meta| meta.len() == file.bytes) {
            fs::copy(from, to)?;
        }
    }
    Ok(())
}

/// Verifies the whole model and moves it to its place.
fn settle(job: &Job, models: &Path, folder: &Path, record: &ModelRecord) -> Result<(), FetchError> {
    // Every chunk was checked against the manifest, so it is not computed again.
    let manifest = Some(job.partial.manifest());
    let name = record.name.next_version_of().unwrap_or_else(|| record.name.clone());
    match write_version(folder, name, manifest, &mut |_| {}) {
        Ok(found) if found.record.digests == record.digests => {
            set_history(folder, found, record.created_s, Vec::new())?;
            // The store may have changed during the transfer.
            check_name(models, &record.name)?;
            let place = models.join(record.name.as_folder());
            Ok(durable::replace_folder(folder, &place)?)
        }
        // Too many open files, say, is no evidence against the files. A full disk is freed at once.
        Err(error) if matches!(&error, StoreError::Io { source, .. } if !is_lasting(source.kind())) => {
            Err(error.into())
        }
        found => {
            fs::remove_dir_all(folder)?;
            found?;
            Err(FetchError::OtherContents(record.name.to_string()))
        }
    }
}

fn is_lasting(error: io::ErrorKind) -> bool {
    use io::ErrorKind::{InvalidData, NotFound, QuotaExceeded, StorageFull, UnexpectedEof};
    matches!(error, StorageFull | QuotaExceeded | NotFound | InvalidData | UnexpectedEof)
}

/// Opens sessions with the sources and gets the manifest.
async fn reach(
    sources: &WeightSources,
    identity: &Identity,
    record: &ModelRecord,
) -> Result<(Vec<Session>, Manifest), String> {
    match sources {
        WeightSources::Nodes(nodes) => {
            let sessions = dial(nodes, Purpose::Weights, identity).await;
            let manifest = manifest(&sessions, record).await?;
            Ok((sessions, manifest))
        }
        WeightSources::Coordinators(coordinators) => {
            let mut why = "no coordinator can relay it".to_owned();
            for coordinator in coordinators {
                let sessions = dial(&[*coordinator], Purpose::RelayedWeights, identity).await;
                match manifest(&sessions, record).await {
                    Ok(manifest) => return Ok((sessions, manifest)),
                    Err(error) => why = format!("no coordinator can relay it: {error}"),
                }
            }
            Err(why)
        }
    }
}

async fn dial(sources: &[SocketAddr], purpose: Purpose, identity: &Identity) -> Vec<Session> {
    let mut dials = JoinSet::new();
    for address in sources.iter().copied() {
        let identity = identity.clone();
        dials.spawn(async move {
            let endpoint = Endpoint::client(any_port_toward(address), identity)?;
            endpoint.dial(address, purpose).await
        });
    }
    let mut sessions = Vec::new();
    while let Some(dialled) = dials.join_next().await {
        match dialled {
            Ok(Ok(session)) if sessions.len() < MAX_SOURCES => sessions.push(session),
            Ok(Err(error)) => tracing::info!(%error, "cannot connect to a source of weights"),
            _ => {}
        }
    }
    sessions
}

/// The first manifest that a source sends. All are the same but for an MTP head at their end, unless a node lies: then
/// its chunks fit, and the whole model does not.
async fn manifest(sessions: &[Session], record: &ModelRecord) -> Result<Manifest, String> {
    let mut why = "no source is reachable".to_owned();
    for session in sessions {
        let asked = async {
            let (mut send, mut receive) = session.open().await?;
            send.send(&WeightsRequest::Manifest(record.name.clone())).await?;
            let manifest: Manifest = receive.expect(MANIFEST_TIMEOUT).await?;
            send.finish();
            manifest.check().map_err(LinkError::Closed)?;
            Ok::<Manifest, LinkError>(manifest)
        };
        match asked.await {
            Ok(manifest) => return Ok(manifest),
            Err(error) => why = error.to_string(),
        }
    }
    Err(why)
}

struct Job {
    record: ModelRecord,
    partial: Partial,
    work: Mutex<Work>,
    pace: TransferThrottle,
    arrived: Mutex<u64>,
    total: u64,
    progress: Box<dyn Fn(u64, u64) + Send + Sync>,
}

enum TransferError {
    /// The node sent wrong data.
    Damaged,
    /// The node sends no more.
    Source(String),
    Disk(io::Error),
}

impl Job {
    /// Takes pieces from one node until nothing is missing, or the node fails.
    async fn take_from(self: Arc<Self>, session: Session) -> Result<(), TransferError> {
        let mut buffer = Vec::new();
        loop {
            let next = self.work().next();
            let Some(piece) = next else {
                if self.work().is_waiting() {
                    // Another worker may fail and give its piece back.
                    tokio::time::sleep(PIECE_POLL_INTERVAL).await;
                    continue;
                }
                return Ok(());
            };
            let kept = match self.piece(&session, piece, &mut buffer).await {
                Ok(()) => {
                    let (this, bytes) = (self.clone(), std::mem::take(&mut buffer));
                    let kept = blocking(move || Ok((this.partial.keep(piece, &bytes)?, bytes))).await;
                    kept.map_err(TransferError::Disk).map(|(kept, bytes)| {
                        let len = bytes.len();
                        buffer = bytes;
                        kept.then_some(len)
                    })
                }
                Err(error) => Err(TransferError::Source(error.to_string())),
            };
            match kept {
                Ok(Some(len)) => self.count(len),
                Ok(None) => {
                    self.work().failed(piece);
                    session.close(DAMAGED_CLOSE_REASON);
                    return Err(TransferError::Damaged);
                }
                Err(stop) => {
                    self.work().failed(piece);
                    return Err(stop);
                }
            }
        }
    }

    async fn piece(&self, session: &Session, piece: Piece, buffer: &mut Vec<u8>) -> Result<(), LinkError> {
        let len = self.partial.len(piece);
        self.pace.admit(len).await;
        let (mut send, mut receive) = session.open().await?;
        let request =
            WeightsRequest::Chunk { model: self.record.name.clone(), file: piece.file, chunk: piece.chunk };
        send.send(&request).await?;
        send.finish();
        buffer.resize(len, 0);
        receive.fill_while_arriving(buffer, CHUNK_SILENCE).await
    }

    fn count(&self, len: usize) {
        self.work().arrived();
        let mut arrived = self.arrived.lock();
        *arrived += len as u64;
        (self.progress)(*arrived, self.total);
    }

    /// Bytes on disk, including those of earlier attempts.
    fn fetched_bytes(&self) -> u64 {
        *self.arrived.lock()
    }

    fn work(&self) -> MutexGuard<'_, Work> {
        self.work.lock()
    }
}
