//! Copies bytes between streams without reading them.

use std::time::Duration;

use pomona_common::limits;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::timeout;

use crate::error::LinkError;
use crate::pace::TransferThrottle;
use crate::session::{PROGRESS_BYTES, SEND_TIMEOUT, closed};

/// Bytes that are copied at once. A datagram brings little more than a kilobyte, so all that has arrived is taken.
const BUFFER_BYTES: usize = 256 * 1024;

/// Bounds of one direction of a copy.
pub struct Forwarding<'a> {
    pub throttle: Option<&'a TransferThrottle>,
    pub max_bytes: u64,
    /// Longest wait for more bytes.
    pub stall_timeout: Duration,
}

impl Forwarding<'_> {
    /// Copies `from` to its end, and leaves `to` open. `bytes` counts what was read, also if the copy fails or is
    /// dropped.
    ///
    /// # Errors
    /// A bound is exceeded, or one of the streams failed.
    pub async fn copy(
        &self,
        from: &mut (impl AsyncRead + Unpin),
        to: &mut (impl AsyncWrite + Unpin),
        bytes: &mut u64,
    ) -> Result<(), LinkError> {
        let mut buffer = vec![0; BUFFER_BYTES];
        loop {
            let read = timeout(self.stall_timeout, from.read(&mut buffer)).await;
            let len = read.map_err(|_| LinkError::Deadline(self.stall_timeout))?.map_err(closed)?;
            if len == 0 {
                return Ok(());
            }
            *bytes += len as u64;
            if *bytes > self.max_bytes {
                return Err(LinkError::Closed(format!("more than {} bytes", self.max_bytes)));
            }
            if let Some(throttle) = self.throttle {
                throttle.admit(len).await;
            }
            for piece in buffer[..len].chunks(PROGRESS_BYTES) {
                let written = timeout(SEND_TIMEOUT, to.write_all(piece)).await;
                written.map_err(|_| LinkError::Deadline(SEND_TIMEOUT))?.map_err(closed)?;
            }
        }
    }
}

/// Connects the two ends of a transfer of KV until the source's bytes end; `bytes` counts those. There is no throttle,
/// because a request waits for them.
///
/// # Errors
/// The source failed or stalled, the target takes no more, or the transfer took too long.
pub async fn splice_kv(
    (from_source, to_source): (impl AsyncRead + Unpin, impl AsyncWrite + Unpin),
    (from_target, to_target): (impl AsyncRead + Unpin, impl AsyncWrite + Unpin),
    bytes: &mut u64,
) -> Result<(), LinkError> {
    let requests = async {
        // A source that has sent everything stops reading, so a failure here must not cut its last bytes.
        let _ = copy_and_close(from_target, to_source, limits::KV_TRANSFER_TIME, &mut 0).await;
        std::future::pending::<()>().await;
    };
    let time_limit = timeout(limits::KV_TRANSFER_TIME, requests);
    tokio::select! {
        outcome = copy_and_close(from_source, to_target, limits::KV_TRANSFER_STALL, bytes) => outcome,
        _ = time_limit => Err(LinkError::Deadline(limits::KV_TRANSFER_TIME)),
    }
}

/// After a failure both streams are dropped, which tells their peers.
async fn copy_and_close(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    stall_timeout: Duration,
    bytes: &mut u64,
) -> Result<(), LinkError> {
    let forwarding = Forwarding { throttle: None, max_bytes: u64::MAX, stall_timeout };
    forwarding.copy(&mut from, &mut to, bytes).await?;
    // Fails only when the reader has left already.
    let _ = to.shutdown().await;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use tokio::io::{duplex, split};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_silent_source_ends_a_kv_transfer() -> std::io::Result<()> {
        let ((source, mut source_peer), (target, mut target_peer)) = (duplex(64), duplex(64));
        source_peer.write_all(b"first").await?;
        let mut bytes = 0;
        let outcome = splice_kv(split(source), split(target), &mut bytes).await;
        assert_matches!(outcome, Err(LinkError::Deadline(after)) if after == limits::KV_TRANSFER_STALL);
        let mut received = Vec::new();
        target_peer.read_to_end(&mut received).await?;
        assert_eq!((bytes, received), (5, b"first".to_vec()));
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn a_kv_source_that_stops_reading_still_delivers_its_bytes() -> std::io::Result<()> {
        let ((source, mut source_peer), (target, mut target_peer)) = (duplex(4096), duplex(64));
        source_peer.write_all(&[7; 4096]).await?;
        drop(source_peer);
        target_peer.write_all(b"more").await?;
        let (mut bytes, mut received) = (0, Vec::new());
        let (outcome, read) = tokio::join!(
            splice_kv(split(source), split(target), &mut bytes),
            target_peer.read_to_end(&mut received)
        );
        assert!(outcome.is_ok(), "{outcome:?}");
        assert_eq!(read?, 4096);
        Ok(())
    }
}
