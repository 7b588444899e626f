//! A client's socket, with the timeouts of its current request.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use pomona_common::limits;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};
use tokio::time::timeout;
use tokio_io_timeout::TimeoutWriter;

/// Fails a write that the client takes nothing of for too long.
pub(super) struct ClientStream<S> {
    stream: Pin<Box<TimeoutWriter<S>>>,
    /// Whether the latest request is one of the Batch or Files API.
    is_transfer: Arc<AtomicBool>,
}

impl<S: AsyncRead + AsyncWrite> ClientStream<S> {
    pub(super) fn new(stream: S, is_transfer: Arc<AtomicBool>) -> Self {
        Self { stream: Box::pin(TimeoutWriter::new(stream)), is_transfer }
    }

    /// Discards the rest of a refused upload. Closing now would reset the connection before a client that is still
    /// sending reads the refusal.
    pub(super) async fn linger(mut self) {
        if !self.is_transfer.load(Ordering::Relaxed) {
            return;
        }
        let mut buffer = vec![0; 64 * 1024];
        let discard = async {
            while let Ok(Ok(1..)) = timeout(limits::HEADER_READ_TIMEOUT, self.stream.read(&mut buffer)).await
            {
            }
        };
        let _ = timeout(limits::TRANSFER_WRITE_TIMEOUT, discard).await;
    }

    fn writer(&mut self) -> Pin<&mut TimeoutWriter<S>> {
        let limit = if self.is_transfer.load(Ordering::Relaxed) {
            limits::TRANSFER_WRITE_TIMEOUT
        } else {
            limits::IDLE_WRITE_TIMEOUT
        };
        // Setting it restarts the timer.
        if self.stream.timeout() != Some(limit) {
            self.stream.as_mut().set_timeout_pinned(Some(limit));
        }
        self.stream.as_mut()
    }
}

impl<S: AsyncRead + AsyncWrite> AsyncRead for ClientStream<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.get_mut().stream.as_mut().poll_read(cx, buffer)
    }
}

impl<S: AsyncRead + AsyncWrite> AsyncWrite for ClientStream<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.get_mut().writer().poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().writer().poll_write_vectored(cx, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().writer().poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().writer().poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt;
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_batch_downloads_may_stall_for_minutes() {
        let (server, _client) = tokio::io::duplex(1);
        let is_transfer = Arc::new(AtomicBool::new(false));
        let mut stream = ClientStream::new(server, is_transfer.clone());
        for (flag, limit) in [(true, limits::TRANSFER_WRITE_TIMEOUT), (false, limits::IDLE_WRITE_TIMEOUT)] {
            is_transfer.store(flag, Ordering::Relaxed);
            let began = Instant::now();
            assert!(stream.write_all(b"ab").await.is_err());
            assert_eq!(began.elapsed().as_secs(), limit.as_secs());
        }
    }
}
