//! The engine's handles of a transfer. A thread does the I/O of each, and no method waits for it.

use std::io;
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, TryRecvError, sync_channel};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use pomona_common::limits::{KV_QUEUE_JOBS, KV_READ_WAIT, KV_REQUEST_BYTES, KV_UPLOAD_QUEUE_BYTES};

use super::stages::answer_polls;
use super::{Frames, Offer, Request, StageRequest};
use crate::blocks::{Miss, Pending, Validator};

/// Longest offer: a few numbers.
const OFFER_BYTES: usize = 4096;
/// Least size with which a piece counts in the queue, so that the number of pieces is bounded too.
const MIN_PIECE_BYTES: usize = 1 << 20;
/// Size with which a block from disk counts, since it is not known before the block is read.
const STORED_PIECE_BYTES: usize = KV_UPLOAD_QUEUE_BYTES / 4;
/// Buffers that are kept for later pieces. Page faults of new ones would take longer than the copies.
const SPARE_BUFFERS: usize = 8;

#[derive(Debug)]
struct Traffic {
    bytes: AtomicU64,
    last: Mutex<Instant>,
}

impl Traffic {
    fn note(&self, bytes: usize) {
        self.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        *self.last.lock() = Instant::now();
    }
}

/// A socket with its thread. Dropping it closes the socket, which ends the thread.
#[derive(Debug)]
struct Connection {
    socket: UnixStream,
    traffic: Arc<Traffic>,
    thread: JoinHandle<()>,
}

impl Connection {
    fn open(
        path: &str,
        run: impl FnOnce(Frames<&UnixStream>, &Traffic) -> io::Result<()> + Send + 'static,
    ) -> io::Result<Self> {
        let socket = UnixStream::connect(path)?;
        let traffic = Arc::new(Traffic { bytes: AtomicU64::new(0), last: Mutex::new(Instant::now()) });
        let (stream, counted) = (socket.try_clone()?, Arc::clone(&traffic));
        let builder = thread::Builder::new().name("kv-transfer".to_owned());
        let thread = builder.spawn(move || {
            if let Err(error) = run(Frames::new(&stream), &counted) {
                tracing::info!(%error, "a KV transfer ended early");
            }
        })?;
        Ok(Self { socket, traffic, thread })
    }

    /// Queues a job for the thread. Later jobs must not pass one that is dropped, so that ends the transfer.
    fn push<T>(&self, jobs: &SyncSender<T>, job: T) {
        self.traffic.note(0);
        if jobs.try_send(job).is_err() {
            self.close();
        }
    }

    fn close(&self) {
        let _ = self.socket.shutdown(Shutdown::Both);
    }

    fn silence(&self) -> Duration {
        self.traffic.last.lock().elapsed()
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.close();
    }
}

type Reply = SyncSender<Result<Vec<u8>, Miss>>;

/// The target's side.
#[derive(Debug)]
pub struct Download {
    connection: Connection,
    offer: Receiver<Offer>,
    reads: SyncSender<(usize, Validator, Reply)>,
}

impl Download {
    pub fn connect(path: &str, request: Request) -> io::Result<Self> {
        let (offered, offer) = sync_channel(1);
        let (reads, jobs) = sync_channel::<(usize, Validator, Reply)>(KV_QUEUE_JOBS);
        let connection = Connection::open(path, move |mut frames, traffic| {
            frames.write(&serde_json::to_vec(&request)?, true, |_| {})?;
            let _ = offered.try_send(Offer::parse(&frames.read(OFFER_BYTES, |_| {})?, &request)?);
            for (bytes, is_valid, reply) in jobs {
                let payload = frames.read(bytes, |bytes| traffic.note(bytes))?;
                let _ = reply.try_send(is_valid(&payload).then_some(payload).ok_or(Miss::Damaged));
            }
            Ok(())
        })?;
        Ok(Self { connection, offer, reads })
    }

    /// Takes the source's offer once it has arrived. After a failure it is empty.
    pub fn take_offer(&self) -> Option<Offer> {
        match self.offer.try_recv() {
            Ok(offer) => Some(offer),
            Err(TryRecvError::Empty) => None,
            Err(TryRecvError::Disconnected) => Some(Offer::default()),
        }
    }

    /// Queues the read of the next payload, which has at most this many bytes.
    pub fn read(&self, bytes: usize) -> Pending {
        self.read_valid(bytes, Box::new(|_| true))
    }

    /// The same for a payload that must also pass a test.
    pub fn read_valid(&self, bytes: usize, is_valid: Validator) -> Pending {
        let (reply, result) = sync_channel(1);
        self.connection.push(&self.reads, (bytes, is_valid, reply));
        Pending(result)
    }

    /// Bytes of payloads so far, with those of an incomplete one.
    pub fn received(&self) -> u64 {
        self.connection.traffic.bytes.load(Ordering::Relaxed)
    }

    /// Time since the last frame or queued read.
    pub fn silence(&self) -> Duration {
        self.connection.silence()
    }
}

#[derive(Debug)]
enum Piece {
    Offer(Offer),
    Copied { bytes: Vec<u8>, is_last: bool },
    Stored(Pending),
}

impl Piece {
    fn queued_bytes(&self) -> usize {
        match self {
            Self::Offer(_) => MIN_PIECE_BYTES,
            Self::Copied { bytes, .. } => bytes.len().max(MIN_PIECE_BYTES),
            Self::Stored(_) => STORED_PIECE_BYTES,
        }
    }
}

/// The source's side.
#[derive(Debug)]
pub struct Upload {
    connection: Connection,
    request: Receiver<Request>,
    stage_request: Receiver<StageRequest>,
    pieces: SyncSender<Piece>,
    queued: Arc<AtomicUsize>,
    spare: Receiver<Vec<u8>>,
}

impl Upload {
    pub fn connect(path: &str) -> io::Result<Self> {
        let (asked, request) = sync_channel(1);
        let (asked_stage, stage_request) = sync_channel(1);
        let (pieces, jobs) = sync_channel::<Piece>(KV_QUEUE_JOBS);
        let (spent, spare) = sync_channel(SPARE_BUFFERS);
        let queued = Arc::new(AtomicUsize::new(0));
        let unsent = Arc::clone(&queued);
        let connection = Connection::open(path, move |mut frames, traffic| {
            let progress = |bytes| traffic.note(bytes);
            let message = frames.read(KV_REQUEST_BYTES, progress)?;
            let stage_request = StageRequest::parse(&message);
            let is_polled = stage_request.is_some();
            if let Some(request) = stage_request {
                let _ = asked_stage.try_send(request);
            } else {
                let _ = asked.try_send(Request::parse(&message)?);
            }
            drop(message);
            loop {
                let next =
                    if is_polled { answer_polls(&mut frames, &jobs, progress)? } else { jobs.recv().ok() };
                let Some(piece) = next else {
                    return Ok(());
                };
                let queued_bytes = piece.queued_bytes();
                match piece {
                    Piece::Offer(offer) => frames.write(&serde_json::to_vec(&offer)?, true, progress)?,
                    Piece::Copied { mut bytes, is_last } => {
                        frames.write(&bytes, is_last, progress)?;
                        bytes.clear();
                        let _ = spent.try_send(bytes);
                    }
                    Piece::Stored(read) => {
                        let payload = read.wait(KV_READ_WAIT).ok_or(io::ErrorKind::TimedOut)?;
                        frames.write(&payload.map_err(io::Error::other)?, true, progress)?;
                    }
                }
                unsent.fetch_sub(queued_bytes, Ordering::Relaxed);
            }
        })?;
        Ok(Self { connection, request, stage_request, pieces, queued, spare })
    }

    /// Takes the target's request once it has arrived.
    pub fn take_request(&self) -> Option<Request> {
        self.request.try_recv().ok()
    }

    /// The same for a request to a stage. It is answered with whole payloads only.
    pub fn take_stage_request(&self) -> Option<StageRequest> {
        self.stage_request.try_recv().ok()
    }

    pub fn send_offer(&self, offer: Offer) {
        self.push(Piece::Offer(offer));
    }

    /// Queues a piece of a payload.
    pub fn send(&self, bytes: Vec<u8>, is_last: bool) {
        self.push(Piece::Copied { bytes, is_last });
    }

    /// Queues a whole payload that is being read from disk.
    pub fn send_stored(&self, read: Pending) {
        self.push(Piece::Stored(read));
    }

    fn push(&self, piece: Piece) {
        self.queued.fetch_add(piece.queued_bytes(), Ordering::Relaxed);
        self.connection.push(&self.pieces, piece);
    }

    /// An empty buffer for the next piece.
    pub fn buffer(&self) -> Vec<u8> {
        self.spare.try_recv().unwrap_or_default()
    }

    /// Bytes that are not written yet. The caller keeps them near [`KV_UPLOAD_QUEUE_BYTES`].
    pub fn queued_bytes(&self) -> usize {
        self.queued.load(Ordering::Relaxed)
    }

    /// Whether the target has gone, or a payload could not be read.
    pub fn has_failed(&self) -> bool {
        self.connection.thread.is_finished()
    }

    /// Time since the last frame or queued piece.
    pub fn silence(&self) -> Duration {
        self.connection.silence()
    }
}
