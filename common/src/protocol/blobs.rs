//! A coordinator's requests to a holder of blobs: another coordinator, or one of the team's own nodes. Each has a
//! stream of its own.

use serde::{Deserialize, Serialize};

use crate::blob::BlobRef;

/// Every reply begins with a status byte, and ends there unless the status is 0.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum BlobRequest {
    /// Store a blob. Its bytes follow the status, and a second status says that they are on disk.
    Put(BlobRef),
    /// Send a blob: its bytes follow.
    Get(BlobRef),
    /// List all blobs: [`StoredBlob`]s follow, as JSON.
    List,
    /// List the blobs that are about to be proposed: [`BlobRef`]s follow, as JSON.
    ListPinned,
    /// Delete these blobs, except those that were stored again since they were listed.
    Delete(Vec<StoredBlob>),
}

/// A blob in a holder's folder.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredBlob {
    pub blob: BlobRef,
    /// Changes whenever the blob is stored again.
    pub generation: u64,
    /// Seconds since it was stored, or since the holder's process first saw it.
    pub age_s: u64,
}
