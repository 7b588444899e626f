//! The parts of a stream that both ends use: status bytes, and a blob's content. Every deadline is for one chunk, so
//! a slow line is no error.

use std::fs::File;
use std::io::Read;

use pomona_common::{BlobRef, limits};

use super::error::{BlobError, TransferError};
use super::folder::{BlobFolder, blocking};
use super::writer::{BlobWriter, SealedBlob};
use crate::error::LinkError;
use crate::pace::TransferThrottle;
use crate::session::{FrameReceiver, FrameSender};

const OK: u8 = 0;
const MISSING: u8 = 1;
const DISK_FULL: u8 = 2;
const DAMAGED: u8 = 3;
const FAILED: u8 = 4;

pub(super) async fn send_ok(send: &mut FrameSender) -> Result<(), LinkError> {
    send.send_bytes(&[OK]).await
}

/// The status byte that reports a holder's own error.
pub(super) fn status_of(error: &TransferError) -> u8 {
    match error {
        TransferError::Missing => MISSING,
        TransferError::DiskFull | TransferError::Local(BlobError::DiskFull) => DISK_FULL,
        TransferError::Damaged => DAMAGED,
        TransferError::Failed | TransferError::Link(_) | TransferError::Local(_) => FAILED,
    }
}

pub(super) async fn receive_status(receive: &mut FrameReceiver) -> Result<(), TransferError> {
    let mut status = [FAILED];
    with_deadline(receive.fill(&mut status)).await?;
    match status[0] {
        OK => Ok(()),
        MISSING => Err(TransferError::Missing),
        DISK_FULL => Err(TransferError::DiskFull),
        DAMAGED => Err(TransferError::Damaged),
        _ => Err(TransferError::Failed),
    }
}

/// Sends a blob's content after everything else on the connection, and paced to leave room on the line.
pub(super) async fn send_content(
    send: &mut FrameSender,
    mut file: File,
    blob: BlobRef,
) -> Result<(), TransferError> {
    send.lower_priority();
    let throttle = TransferThrottle::new(|| true);
    for length in chunk_lengths(blob) {
        let read = blocking(move || {
            let mut chunk = vec![0; length];
            file.read_exact(&mut chunk)?;
            Ok((file, chunk))
        });
        let (returned, chunk) = read.await?;
        file = returned;
        throttle.admit(length).await;
        send.send_owned(chunk).await?;
    }
    Ok(())
}

/// Receives a blob's content, and checks its digest.
pub(super) async fn receive_content(
    receive: &mut FrameReceiver,
    folder: &BlobFolder,
    blob: BlobRef,
) -> Result<SealedBlob, TransferError> {
    let mut writer = BlobWriter::create(folder)?;
    let mut chunk = Vec::new();
    for length in chunk_lengths(blob) {
        chunk.resize(length, 0);
        with_deadline(receive.fill(&mut chunk)).await?;
        writer.append(&chunk).await?;
    }
    let sealed = writer.seal().await?;
    if sealed.blob() != blob {
        return Err(TransferError::Damaged);
    }
    Ok(sealed)
}

pub(super) async fn with_deadline<T>(
    step: impl Future<Output = Result<T, LinkError>>,
) -> Result<T, LinkError> {
    let limit = limits::BLOB_PROGRESS_TIMEOUT;
    let outcome = tokio::time::timeout(limit, step).await;
    outcome.map_err(|_| LinkError::Deadline(limit))?
}

fn chunk_lengths(blob: BlobRef) -> impl Iterator<Item = usize> {
    let starts = (0..blob.bytes).step_by(limits::BLOB_CHUNK_BYTES);
    starts.map(move |start| (blob.bytes - start).min(limits::BLOB_CHUNK_BYTES as u64) as usize)
}
