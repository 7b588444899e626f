//! Payloads of stages, which the target polls for.
//!
//! | poll | reply |
//! |---|---|
//! | `NEXT` | `PAYLOAD` and the payload, or `NOTHING` after a second without one |
//! | `KEEP_ALIVE` | `NOTHING` |

#[cfg(test)]
mod tests;

use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::thread;
use std::time::{Duration, Instant};

use pomona_common::limits::KV_QUEUE_JOBS;

use super::{Frames, StageRequest, invalid};
use crate::blocks::{Miss, Pending, Validator};

const KEEP_ALIVE: u8 = 0;
const NEXT: u8 = 1;
const NOTHING: u8 = 0;
const PAYLOAD: u8 = 1;
/// Time after which an idle stream carries a poll or a reply.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Time without a reply after which a stage counts as lost. The first one also waits for a permit and a connection.
const MAX_SILENCE: Duration = Duration::from_secs(10);

/// The target's side of the streams from one or more stages. One thread does their I/O, and no method waits for it.
#[derive(Debug)]
pub struct StageDownload {
    sockets: Arc<[UnixStream]>,
    reads: SyncSender<JoinedRead>,
}

struct JoinedRead {
    limit: usize,
    is_valid: Validator,
    reply: SyncSender<Result<Vec<u8>, Miss>>,
}

impl StageDownload {
    /// Sends the same request on each socket.
    pub fn connect(paths: &[String], request: StageRequest) -> io::Result<Self> {
        let connect = |path: &String| -> io::Result<UnixStream> {
            let socket = UnixStream::connect(path)?;
            socket.set_read_timeout(Some(MAX_SILENCE))?;
            socket.set_write_timeout(Some(MAX_SILENCE))?;
            Ok(socket)
        };
        let sockets: Arc<[UnixStream]> = paths.iter().map(connect).collect::<io::Result<_>>()?;
        let (reads, jobs) = sync_channel(KV_QUEUE_JOBS);
        let streams = Arc::clone(&sockets);
        let builder = thread::Builder::new().name("kv-stages".to_owned());
        builder.spawn(move || {
            if let Err(error) = download(&streams, &request, &jobs) {
                tracing::info!(%error, "a transfer from stages ended early");
            }
        })?;
        Ok(Self { sockets, reads })
    }

    /// Queues the read of every stage's next payload. They are joined in the order of the sockets, to at most `limit`
    /// bytes.
    pub fn read(&self, limit: usize, is_valid: Validator) -> Pending {
        let (reply, result) = sync_channel(1);
        let read = JoinedRead { limit, is_valid, reply };
        // Later reads must not get the payload of one that is dropped.
        if self.reads.try_send(read).is_err() {
            self.close();
        }
        Pending(result)
    }

    fn close(&self) {
        for socket in self.sockets.iter() {
            let _ = socket.shutdown(Shutdown::Both);
        }
    }
}

impl Drop for StageDownload {
    fn drop(&mut self) {
        self.close();
    }
}

fn download(sockets: &[UnixStream], request: &StageRequest, jobs: &Receiver<JoinedRead>) -> io::Result<()> {
    let request = serde_json::to_vec(request)?;
    let sources = sockets.iter().map(|socket| Source::ask(socket, &request));
    let mut sources = sources.collect::<io::Result<Vec<_>>>()?;
    loop {
        match jobs.recv_timeout(POLL_INTERVAL) {
            Ok(read) => {
                let payload = join(&mut sources, read.limit)?;
                let is_valid = (read.is_valid)(&payload);
                let _ = read.reply.try_send(is_valid.then_some(payload).ok_or(Miss::Damaged));
            }
            Err(RecvTimeoutError::Timeout) => sources.iter_mut().for_each(Source::keep_alive),
            Err(RecvTimeoutError::Disconnected) => return Ok(()),
        }
    }
}

fn join(sources: &mut [Source<'_>], limit: usize) -> io::Result<Vec<u8>> {
    let mut payload = Vec::with_capacity(limit);
    for index in 0..sources.len() {
        while !sources[index].poll(NEXT)? {
            sources.iter_mut().for_each(Source::keep_alive);
        }
        sources[index].frames.append(&mut payload, limit, |_| {})?;
    }
    Ok(payload)
}

struct Source<'a> {
    frames: Frames<&'a UnixStream>,
    /// Time of its last reply; `None` after a poll has failed.
    replied: Option<Instant>,
}

impl<'a> Source<'a> {
    fn ask(socket: &'a UnixStream, request: &[u8]) -> io::Result<Self> {
        let mut frames = Frames::new(socket);
        frames.write(request, true, |_| {})?;
        Ok(Self { frames, replied: Some(Instant::now()) })
    }

    /// Returns whether a payload follows.
    fn poll(&mut self, poll: u8) -> io::Result<bool> {
        self.replied.take().ok_or(io::ErrorKind::NotConnected)?;
        self.frames.write(&[poll], true, |_| {})?;
        let has_payload = match (poll, &self.frames.read(1, |_| {})?[..]) {
            (_, [NOTHING]) => false,
            (NEXT, [PAYLOAD]) => true,
            _ => return Err(invalid("a stage's reply is malformed")),
        };
        self.replied = Some(Instant::now());
        Ok(has_payload)
    }

    /// A stage leaves after its last payload, so a failure counts only when another one is needed.
    fn keep_alive(&mut self) {
        if self.replied.is_some_and(|at| at.elapsed() >= POLL_INTERVAL) {
            let _ = self.poll(KEEP_ALIVE);
        }
    }
}

/// The stage's side: replies to polls until one asks for a payload that is queued. The caller writes that payload.
pub(super) fn answer_polls<T>(
    frames: &mut Frames<impl Read + Write>,
    payloads: &Receiver<T>,
    progress: impl Fn(usize),
) -> io::Result<Option<T>> {
    loop {
        let payload = match frames.read(1, &progress)?[..] {
            [KEEP_ALIVE] => None,
            [NEXT] => match payloads.recv_timeout(POLL_INTERVAL) {
                Ok(payload) => Some(payload),
                Err(RecvTimeoutError::Timeout) => None,
                Err(RecvTimeoutError::Disconnected) => return Ok(None),
            },
            _ => return Err(invalid("a poll is malformed")),
        };
        let reply = if payload.is_some() { PAYLOAD } else { NOTHING };
        frames.write(&[reply], true, |_| {})?;
        if payload.is_some() {
            return Ok(payload);
        }
    }
}
