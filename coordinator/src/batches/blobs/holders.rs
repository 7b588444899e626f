//! Requests to holders: this coordinator's own folder, its peers, and its nodes.

use std::collections::BTreeMap;
use std::fs::File;
use std::sync::Arc;

use futures_util::future::join_all;
use pomona_common::protocol::blobs::StoredBlob;
use pomona_common::{BlobRef, Holder, limits};
use pomona_link::LinkError;
use pomona_link::blobs::{BlobClient, BlobFolder, TransferError};
use tokio::sync::{Semaphore, SemaphorePermit};

use super::placement::{Listings, Member};
use crate::coordinators::peers::Peers;
use crate::nodes::sessions::Sessions;

#[derive(Debug, Clone, Copy, thiserror::Error)]
#[error("it is not connected")]
pub(super) struct NotConnected;

#[derive(Clone)]
pub(super) struct Holders {
    peers: Peers,
    sessions: Arc<Sessions>,
    transfers: Arc<Semaphore>,
}

impl Holders {
    pub(super) fn new(peers: Peers, sessions: Arc<Sessions>) -> Self {
        Self { peers, sessions, transfers: Arc::new(Semaphore::new(limits::BLOB_TRANSFERS)) }
    }

    pub(super) fn own(&self) -> Holder {
        Holder::Coordinator(self.peers.number())
    }

    pub(super) fn folder(&self) -> &BlobFolder {
        self.peers.blobs()
    }

    pub(super) fn client(&self, holder: Holder) -> Result<BlobClient, NotConnected> {
        let session = match holder {
            Holder::Coordinator(number) => self.peers.session(number),
            Holder::Node(node) => self.sessions.get(node).map(|node| node.session.clone()),
        };
        session.map(BlobClient::new).ok_or(NotConnected)
    }

    pub(super) async fn put(
        &self,
        client: &BlobClient,
        blob: BlobRef,
        file: File,
    ) -> Result<(), TransferError> {
        let _permit = self.wait_for_turn(blob).await?;
        client.put(blob, file).await
    }

    pub(super) async fn get(&self, client: &BlobClient, blob: BlobRef) -> Result<File, TransferError> {
        let _permit = self.wait_for_turn(blob).await?;
        client.get(blob, self.folder()).await
    }

    /// Small blobs do not queue, so that the results of a job do not wait for uploads.
    async fn wait_for_turn(&self, blob: BlobRef) -> Result<Option<SemaphorePermit<'_>>, LinkError> {
        if blob.bytes <= limits::BLOB_CHUNK_BYTES as u64 {
            return Ok(None);
        }
        let limit = limits::BLOB_TRANSFER_WAIT;
        let permit = tokio::time::timeout(limit, self.transfers.acquire()).await;
        Ok(permit.map_err(|_| LinkError::Deadline(limit))?.ok())
    }

    /// Lists the blobs of all members that answer.
    pub(super) async fn list(&self, members: &[Member]) -> Listings {
        let holders: Vec<_> = members.iter().map(|member| member.holder).collect();
        let mut asked = Vec::new();
        for holder in &holders {
            asked.push(self.list_one(*holder));
        }
        let listed = holders.into_iter().zip(join_all(asked).await);
        listed.filter_map(|(holder, blobs)| Some((holder, blobs?))).collect()
    }

    async fn list_one(&self, holder: Holder) -> Option<BTreeMap<BlobRef, StoredBlob>> {
        let listed = if holder == self.own() {
            self.folder().list().await.map_err(TransferError::from)
        } else {
            self.client(holder).ok()?.list().await
        };
        let listed = listed.inspect_err(|error| tracing::debug!(?holder, %error, "cannot list blobs"));
        Some(listed.ok()?.into_iter().map(|stored| (stored.blob, stored)).collect())
    }

    /// The blobs that a coordinator is about to propose; `None` if it does not answer.
    pub(super) async fn pinned(&self, holder: Holder) -> Option<Vec<BlobRef>> {
        if holder == self.own() {
            Some(self.folder().pinned())
        } else {
            self.client(holder).ok()?.pinned().await.ok()
        }
    }

    /// A failure is only logged: the blobs are in the next listing again.
    pub(super) async fn delete(&self, holder: Holder, listed: Vec<StoredBlob>) {
        let deleted = match self.client(holder) {
            _ if holder == self.own() => self.folder().delete(listed).await.map_err(TransferError::from),
            Ok(client) => client.delete(listed).await,
            Err(_) => return,
        };
        if let Err(error) = deleted {
            tracing::warn!(?holder, %error, lasting = true, "cannot delete unused batch data");
        }
    }
}
