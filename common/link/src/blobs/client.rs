//! A coordinator's end of a request, on its session with a node or with another coordinator.

use std::fs::File;

use pomona_common::protocol::blobs::{BlobRequest, StoredBlob};
use pomona_common::protocol::stream_request::StreamRequest;
use pomona_common::{BlobRef, limits};

use super::error::{BlobError, TransferError};
use super::folder::BlobFolder;
use super::stream::{receive_content, receive_status, send_content, with_deadline};
use crate::purpose::Purpose;
use crate::session::{FrameReceiver, FrameSender, Session};

/// First byte of a request between coordinators, whose other streams are calls of Raft.
pub const PEER_CODE: u8 = 65;

pub struct BlobClient(Session);

impl BlobClient {
    pub fn new(session: Session) -> Self {
        Self(session)
    }

    /// Sends a blob, and returns once it is on the holder's disk.
    ///
    /// # Errors
    /// The holder has not stored it.
    pub async fn put(&self, blob: BlobRef, file: File) -> Result<(), TransferError> {
        let (mut send, mut receive) = self.request(BlobRequest::Put(blob)).await?;
        if let Err(error) = send_content(&mut send, file, blob).await {
            drop(send);
            // A holder whose disk fills up stops the stream, and says why.
            return Err(match receive_status(&mut receive).await {
                Err(TransferError::DiskFull) => TransferError::DiskFull,
                _ => error,
            });
        }
        send.finish();
        receive_status(&mut receive).await
    }

    /// Fetches a blob into a folder, and opens it.
    ///
    /// # Errors
    /// The holder has not sent it intact, or the folder cannot store it.
    pub async fn get(&self, blob: BlobRef, folder: &BlobFolder) -> Result<File, TransferError> {
        let (_send, mut receive) = self.request(BlobRequest::Get(blob)).await?;
        folder.check_room(blob.bytes).map_err(BlobError::from)?;
        let sealed = receive_content(&mut receive, folder, blob).await?;
        let file = sealed.reader().map_err(BlobError::from)?;
        sealed.store().await?;
        Ok(file)
    }

    /// # Errors
    /// The holder does not answer.
    pub async fn list(&self) -> Result<Vec<StoredBlob>, TransferError> {
        serde_json::from_slice(&self.call(BlobRequest::List).await?).map_err(|_| TransferError::Damaged)
    }

    /// # Errors
    /// The holder does not answer.
    pub async fn pinned(&self) -> Result<Vec<BlobRef>, TransferError> {
        serde_json::from_slice(&self.call(BlobRequest::ListPinned).await?).map_err(|_| TransferError::Damaged)
    }

    /// As [`BlobFolder::delete`].
    ///
    /// # Errors
    /// The holder does not answer, or cannot delete a file.
    pub async fn delete(&self, listed: Vec<StoredBlob>) -> Result<(), TransferError> {
        self.call(BlobRequest::Delete(listed)).await.map(drop)
    }

    async fn call(&self, request: BlobRequest) -> Result<Vec<u8>, TransferError> {
        let (_send, mut receive) = self.request(request).await?;
        Ok(with_deadline(receive.rest(limits::BLOB_LIST_BYTES)).await?)
    }

    /// Opens a stream, and waits until the holder has accepted the request.
    async fn request(&self, request: BlobRequest) -> Result<(FrameSender, FrameReceiver), TransferError> {
        let (mut send, mut receive) = self.0.open().await?;
        if self.0.purpose() == Purpose::Raft {
            send.send_bytes(&[PEER_CODE]).await?;
        }
        send.send(&StreamRequest::Blob(Box::new(request))).await?;
        receive_status(&mut receive).await?;
        Ok((send, receive))
    }
}
