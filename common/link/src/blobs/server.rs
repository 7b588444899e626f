//! A holder's end of a request.

use std::io;

use pomona_common::protocol::blobs::BlobRequest;

use super::error::{BlobError, TransferError};
use super::folder::BlobFolder;
use super::stream::{receive_content, send_content, send_ok, status_of};
use crate::error::LinkError;
use crate::session::{FrameReceiver, FrameSender};

/// Answers a coordinator's request.
///
/// # Errors
/// The stream has failed. Errors of the folder go to the coordinator instead.
pub async fn serve(
    folder: &BlobFolder,
    request: BlobRequest,
    (mut send, mut receive): (FrameSender, FrameReceiver),
) -> Result<(), LinkError> {
    match answer(folder, request, &mut send, &mut receive).await {
        Ok(()) => {}
        Err(TransferError::Link(error)) => return Err(error),
        Err(error) => {
            if let TransferError::Local(BlobError::Io(cause)) = &error {
                tracing::warn!(error = %cause, "failed to read or write a blob: check the disk");
            }
            // In the middle of a blob, this makes it too short or damaged.
            send.send_bytes(&[status_of(&error)]).await?;
        }
    }
    send.finish();
    Ok(())
}

async fn answer(
    folder: &BlobFolder,
    request: BlobRequest,
    send: &mut FrameSender,
    receive: &mut FrameReceiver,
) -> Result<(), TransferError> {
    match request {
        BlobRequest::Put(blob) => {
            folder.check_room(blob.bytes).map_err(BlobError::from)?;
            send_ok(send).await?;
            receive_content(receive, folder, blob).await?.store().await?;
            Ok(send_ok(send).await?)
        }
        BlobRequest::Get(blob) => {
            let file = folder.read(blob).await?.ok_or(TransferError::Missing)?;
            send_ok(send).await?;
            send_content(send, file, blob).await
        }
        BlobRequest::List => {
            let json = serde_json::to_vec(&folder.list().await?);
            send_json(send, json).await
        }
        BlobRequest::ListPinned => send_json(send, serde_json::to_vec(&folder.pinned())).await,
        BlobRequest::Delete(listed) => {
            folder.delete(listed).await?;
            Ok(send_ok(send).await?)
        }
    }
}

async fn send_json(send: &mut FrameSender, json: serde_json::Result<Vec<u8>>) -> Result<(), TransferError> {
    let json = json.map_err(|error| BlobError::Io(io::Error::from(error)))?;
    send_ok(send).await?;
    send.lower_priority();
    Ok(send.send_owned(json).await?)
}
