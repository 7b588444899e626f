//! A session with one peer, and its streams of frames.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use pomona_common::Line;
use pomona_wire::{Message, WireError};
use quinn::VarInt;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::task::JoinSet;

use crate::error::LinkError;
use crate::identity::Peer;
use crate::purpose::{Purpose, UPDATE_THE_OLDER};
use crate::{farewell, window};

/// Opening a stream waits at most this long for the peer to allow one more.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// A peer that takes less than [`PROGRESS_BYTES`] in this time is stuck.
pub(crate) const SEND_TIMEOUT: Duration = Duration::from_secs(30);
/// Bytes that renew the deadline of a large frame. A slow line gets the time that it needs, and a trickle does not.
pub(crate) const PROGRESS_BYTES: usize = 64 * 1024;
/// Number of checks within the time that a peer may be silent.
const SILENCE_CHECKS: u32 = 10;
/// The reason for which a session with a silent peer is closed.
const SILENT_PEER: &[u8] = b"the peer stopped responding";
/// The code of a stream that was given up.
const CANCELLED: VarInt = VarInt::from_u32(1);

/// A session; clones are handles of the same one.
#[derive(Debug, Clone)]
pub struct Session {
    connection: quinn::Connection,
    peer: Peer,
    purpose: Purpose,
    version: u16,
    watchdog: Arc<SilenceWatchdog>,
}

/// Ends a session when its peer is silent for longer than the line allows; the transport's own limit is that of the
/// longest line. Stops with the last handle.
#[derive(Debug)]
struct SilenceWatchdog {
    has_fired: Arc<AtomicBool>,
    _task: JoinSet<()>,
}

impl SilenceWatchdog {
    fn start(connection: quinn::Connection) -> Self {
        let has_fired = Arc::new(AtomicBool::new(false));
        let fired = has_fired.clone();

        let mut task = JoinSet::new();
        task.spawn(async move {
            tokio::select! {
                () = silence(&connection) => {
                    fired.store(true, Ordering::Release);
                    // The peer is told: it may still hear this side, on a line cut in one direction.
                    farewell::close(&connection, 0, SILENT_PEER);
                }
                _ = connection.closed() => {}
            }
        });
        Self { has_fired, _task: task }
    }
}

/// Whether either side found a certificate expired or not valid yet. Both renew theirs in time, so a clock is wrong.
pub(crate) fn is_about_validity(error: &quinn::ConnectionError) -> bool {
    let expired = quinn::TransportErrorCode::crypto(rustls::AlertDescription::CertificateExpired.into());
    match error {
        quinn::ConnectionError::TransportError(error) => error.code == expired,
        quinn::ConnectionError::ConnectionClosed(close) => close.error_code == expired,
        _ => false,
    }
}

impl Session {
    pub(crate) fn new(connection: quinn::Connection, peer: Peer, purpose: Purpose, version: u16) -> Self {
        let watchdog = Arc::new(SilenceWatchdog::start(connection.clone()));
        Self { connection, peer, purpose, version, watchdog }
    }

    pub fn peer(&self) -> Peer {
        self.peer
    }

    /// Where the other end is now.
    pub fn remote_address(&self) -> std::net::SocketAddr {
        self.connection.remote_address()
    }

    /// Returns the smoothed round-trip time.
    pub fn round_trip(&self) -> Duration {
        self.connection.rtt()
    }

    /// Returns the shortest round-trip time on the present path. It measures the network, whereas single round trips
    /// also wait for busy processors. QUIC's search for the packet size adds several samples just after the handshake.
    pub fn shortest_round_trip(&self) -> Duration {
        self.connection.min_rtt()
    }

    /// Kind of line to the peer, by the round trip.
    pub fn line(&self) -> Line {
        Line::of(self.round_trip())
    }

    /// Whether the peer is beyond the LAN. Unlike [`Session::line`], a busy machine does not change the verdict.
    pub fn is_far(&self) -> bool {
        Line::of(self.shortest_round_trip()) == Line::Wan
    }

    /// Keeps this end from filling a router's queue, for bytes that are not urgent. Call it for each chunk, because a
    /// new network path starts without the limit.
    pub fn limit_queue(&self) {
        window::handle(&self.connection).limits_queue.store(true, Ordering::Relaxed);
    }

    /// Bytes that the peer has acknowledged while more waited for the line. Restarts at zero on a new network path.
    pub fn backlog_bytes(&self) -> u64 {
        window::handle(&self.connection).backlog_bytes.load(Ordering::Relaxed)
    }

    pub(crate) fn connection(&self) -> &quinn::Connection {
        &self.connection
    }

    /// Unique id of this session in the process.
    pub fn stable_id(&self) -> usize {
        self.connection.stable_id()
    }

    pub fn purpose(&self) -> Purpose {
        self.purpose
    }

    /// The version that both ends know. Between coordinators it is the stored version that both read.
    pub fn version(&self) -> u16 {
        self.version
    }

    /// Opens a stream. The peer learns of it with the first frame.
    ///
    /// # Errors
    /// The session has ended, or too many streams are open for too long.
    pub async fn open(&self) -> Result<(FrameSender, FrameReceiver), LinkError> {
        let opened = tokio::time::timeout(OPEN_TIMEOUT, self.connection.open_bi())
            .await
            .map_err(|_| LinkError::Deadline(OPEN_TIMEOUT))?;
        let (send, receive) = opened.map_err(closed)?;
        Ok((FrameSender::new(send), FrameReceiver::new(receive)))
    }

    /// Sends one request on a new stream, and returns all bytes of the answer. The caller sets the deadline.
    ///
    /// # Errors
    /// The session has ended, or the answer is longer than the limit.
    pub async fn call(&self, request: &impl Message, max_bytes: usize) -> Result<Vec<u8>, LinkError> {
        let (mut send, mut receive) = self.open().await?;
        send.send(request).await?;
        send.finish();
        receive.rest(max_bytes).await
    }

    /// The next stream that the peer opens.
    ///
    /// # Errors
    /// The session has ended.
    pub async fn accept(&self) -> Result<(FrameSender, FrameReceiver), LinkError> {
        let (send, receive) = self.connection.accept_bi().await.map_err(closed)?;
        Ok((FrameSender::new(send), FrameReceiver::new(receive)))
    }

    /// Waits for the end of the session.
    pub async fn ended(&self) -> String {
        self.connection.closed().await.to_string()
    }

    pub fn is_open(&self) -> bool {
        self.connection.close_reason().is_none()
    }

    /// Whether this session has ended because one of its ends was silent, which may have been only a stall.
    pub fn has_ended_in_silence(&self) -> bool {
        match self.connection.close_reason() {
            Some(quinn::ConnectionError::ApplicationClosed(close)) => close.reason == SILENT_PEER,
            Some(quinn::ConnectionError::TimedOut) => true,
            Some(_) => self.watchdog.has_fired.load(Ordering::Acquire),
            None => false,
        }
    }

    /// The detail of the peer's [`Session::close_with`], if it has closed this session with this code.
    pub fn close_detail(&self, code: crate::CloseCode) -> Option<String> {
        let quinn::ConnectionError::ApplicationClosed(close) = self.connection.close_reason()? else {
            return None;
        };
        let detail = close.reason.strip_prefix(code.phrase().as_bytes())?.strip_prefix(b": ")?;
        Some(String::from_utf8_lossy(detail).into_owned())
    }

    /// Whether the peer has refused this side's certificate as not valid at its time.
    pub fn has_ended_over_clocks(&self) -> bool {
        self.connection.close_reason().as_ref().is_some_and(is_about_validity)
    }

    /// Whether the peer has refused this side's version. It does so only after the dial has succeeded.
    pub fn has_ended_as_outdated(&self) -> bool {
        matches!(
            self.connection.close_reason(),
            Some(quinn::ConnectionError::ApplicationClosed(close)) if close.reason.ends_with(UPDATE_THE_OLDER.as_bytes())
        )
    }

    /// The code with which the peer has closed this session, if it is one to act on.
    pub fn close_code(&self) -> Option<crate::CloseCode> {
        match self.connection.close_reason()? {
            quinn::ConnectionError::ApplicationClosed(close) => {
                crate::CloseCode::decode(close.error_code.into_inner())
            }
            _ => None,
        }
    }

    /// Closes the session with a code; `detail` is for the peer's log.
    pub fn close_with(&self, code: crate::CloseCode, detail: &str) {
        let reason = format!("{}: {detail}", code.phrase());
        farewell::close(&self.connection, code as u32, reason.as_bytes());
    }

    pub fn close(&self, reason: &str) {
        farewell::close(&self.connection, 0, reason.as_bytes());
    }
}

/// Sends frames. Dropping it without [`FrameSender::finish`] resets the stream, so that the
/// peer never takes half an answer for a whole one.
#[derive(Debug)]
pub struct FrameSender {
    inner: quinn::SendStream,
    finished: bool,
}

impl FrameSender {
    pub(crate) fn new(inner: quinn::SendStream) -> Self {
        Self { inner, finished: false }
    }

    /// Sends one frame.
    ///
    /// # Errors
    /// The peer stopped the stream, is stuck, or the session has ended.
    pub async fn send<M: Message>(&mut self, message: &M) -> Result<(), LinkError> {
        let frame = pomona_wire::encode(message)?;
        self.send_bytes(&frame).await
    }

    /// Lets the session's other streams send first.
    pub fn lower_priority(&self) {
        // Fails only when the stream has ended already.
        let _ = self.inner.set_priority(-1);
    }

    /// Sends bytes that are framed already.
    ///
    /// # Errors
    /// As [`FrameSender::send`].
    pub async fn send_bytes(&mut self, bytes: &[u8]) -> Result<(), LinkError> {
        for piece in bytes.chunks(PROGRESS_BYTES) {
            sent_in_time(self.inner.write_all(piece)).await?;
        }
        Ok(())
    }

    /// Sends bytes that are no frames, without copying them.
    ///
    /// # Errors
    /// As [`FrameSender::send`].
    pub async fn send_owned(&mut self, bytes: Vec<u8>) -> Result<(), LinkError> {
        let mut rest = Bytes::from(bytes);
        while !rest.is_empty() {
            let piece = rest.split_to(rest.len().min(PROGRESS_BYTES));
            sent_in_time(self.inner.write_chunk(piece)).await?;
        }
        Ok(())
    }

    /// Ends the stream after what was sent.
    pub fn finish(mut self) {
        // Fails only when the stream has ended already.
        let _ = self.inner.finish();
        self.finished = true;
    }

    /// Waits until the peer gives the stream up or the session ends.
    pub fn given_up(&self) -> impl Future<Output = ()> + Send + use<> {
        let stopped = self.inner.stopped();
        async move {
            let _ = stopped.await;
        }
    }
}

async fn sent_in_time(write: impl Future<Output = Result<(), quinn::WriteError>>) -> Result<(), LinkError> {
    tokio::time::timeout(SEND_TIMEOUT, write)
        .await
        .map_err(|_| LinkError::Deadline(SEND_TIMEOUT))?
        .map_err(closed)
}

/// Writes bytes that are no frames. A shutdown is a [`FrameSender::finish`].
impl AsyncWrite for FrameSender {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        AsyncWrite::poll_write(Pin::new(&mut self.inner), cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        AsyncWrite::poll_flush(Pin::new(&mut self.inner), cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.finished = true;
        AsyncWrite::poll_shutdown(Pin::new(&mut self.inner), cx)
    }
}

/// Waits until no datagram has come for as long as the line allows. Counts checks, not seconds: a process that was
/// suspended has missed nothing.
async fn silence(connection: &quinn::Connection) {
    let received = || connection.stats().udp_rx.datagrams;
    let (mut last, mut silent) = (received(), 0);
    while silent < SILENCE_CHECKS {
        pomona_clocks::tick(Line::of(connection.rtt()).silence() / SILENCE_CHECKS).await;
        let now = received();
        silent = if now == last { silent + 1 } else { 0 };
        last = now;
    }
}

impl Drop for FrameSender {
    fn drop(&mut self) {
        if !self.finished {
            // Fails only when the stream has ended already.
            let _ = self.inner.reset(CANCELLED);
        }
    }
}

/// Receives frames. Dropping it tells the peer to stop.
#[derive(Debug)]
pub struct FrameReceiver {
    inner: quinn::RecvStream,
    /// The beginning of a frame.
    partial: Vec<u8>,
}

impl FrameReceiver {
    pub(crate) fn new(inner: quinn::RecvStream) -> Self {
        Self { inner, partial: Vec::new() }
    }

    /// The next frame; `None` at the end of the stream. Cancel-safe: what was read of a frame is
    /// kept for the next call.
    ///
    /// # Errors
    /// The peer gave up, the session ended, or the frame is bad.
    pub async fn next<M: Message>(&mut self) -> Result<Option<M>, LinkError> {
        loop {
            let wanted = match self.partial.first_chunk::<4>() {
                Some(length) => 4 + pomona_wire::body_len::<M>(*length)?,
                None => 4,
            };
            if wanted > 4 && self.partial.len() == wanted {
                let message = pomona_wire::decode_body(&self.partial[4..])?;
                self.partial.clear();
                // The stream of a large request lives as long as its answer.
                self.partial.shrink_to(pomona_common::limits::CONTROL_FRAME_BYTES);
                return Ok(Some(message));
            }
            let missing = wanted - self.partial.len();
            // One chunk at a time: `read_chunk` takes nothing when it is cancelled.
            match self.inner.read_chunk(missing, true).await.map_err(closed)? {
                Some(chunk) => self.partial.extend_from_slice(&chunk.bytes),
                None if self.partial.is_empty() => return Ok(None),
                None => return Err(LinkError::Frame(WireError::Truncated)),
            }
        }
    }

    /// The next frame, within a deadline. That begins again while a large frame keeps arriving.
    ///
    /// # Errors
    /// As [`FrameReceiver::next`], or nothing came in time or at all.
    pub async fn expect<M: Message>(&mut self, within: Duration) -> Result<M, LinkError> {
        loop {
            let before = self.partial.len();
            if let Ok(frame) = tokio::time::timeout(within, self.next()).await {
                return frame?.ok_or(LinkError::Frame(WireError::Truncated));
            }
            if self.partial.len() < before + PROGRESS_BYTES {
                return Err(LinkError::Deadline(within));
            }
        }
    }

    /// Fills a buffer with the next bytes of the stream, which are no frames.
    ///
    /// # Errors
    /// The stream ended before, the peer gave up, or the session ended.
    pub async fn fill(&mut self, buffer: &mut [u8]) -> Result<(), LinkError> {
        self.inner.read_exact(buffer).await.map_err(closed)
    }

    /// As [`Self::fill`], but a slow line gets the time that it needs: `silence` begins again while bytes keep arriving.
    ///
    /// # Errors
    /// As [`Self::fill`], or too little came in time.
    pub async fn fill_while_arriving(
        &mut self,
        buffer: &mut [u8],
        silence: Duration,
    ) -> Result<(), LinkError> {
        for piece in buffer.chunks_mut(PROGRESS_BYTES) {
            tokio::time::timeout(silence, self.fill(piece))
                .await
                .map_err(|_| LinkError::Deadline(silence))??;
        }
        Ok(())
    }

    /// All bytes up to the end of the stream, at most `limit`.
    ///
    /// # Errors
    /// More bytes, or the session ended.
    pub async fn rest(&mut self, limit: usize) -> Result<Vec<u8>, LinkError> {
        // In order: after an earlier read, quinn's `read_to_end` may return retransmitted bytes a second time.
        let mut bytes = Vec::new();
        while let Some(chunk) = self.inner.read_chunk(usize::MAX, true).await.map_err(closed)? {
            if chunk.bytes.len() > limit - bytes.len() {
                return Err(closed(quinn::ReadToEndError::TooLong));
            }
            bytes.extend_from_slice(&chunk.bytes);
        }
        Ok(bytes)
    }
}

/// Reads the bytes after the last whole frame.
impl AsyncRead for FrameReceiver {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        AsyncRead::poll_read(Pin::new(&mut self.inner), cx, buffer)
    }
}

/// quinn says "connection lost" and keeps the peer's reason among the causes.
pub(crate) fn closed(error: impl std::error::Error) -> LinkError {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        text = format!("{text}: {error}");
        cause = error.source();
    }
    LinkError::Closed(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_silent_peer_gets_the_released_close_reason() {
        assert_eq!(SILENT_PEER, b"the peer stopped responding");
    }
}
