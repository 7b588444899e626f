//! Errors of blobs, in words for the user of a batch.

use std::io;

use crate::error::LinkError;

#[derive(Debug, thiserror::Error)]
pub enum BlobError {
    #[error(
        "the coordinator's disk is full, and nothing was stored: delete files or batches, or free space on that machine"
    )]
    DiskFull,
    /// Names each machine that may have the blob with the reason why it did not send it.
    #[error(
        "no reachable machine has this data ({0}): try again when the others are back, or remove machines that are \
         gone for good"
    )]
    Unavailable(String),
    #[error(
        "this data is on no machine of the cluster: its disks were lost, or the cluster was restored from a backup, \
         which holds no batch data; upload the input again"
    )]
    Lost,
    #[error("cannot read or write batch data: {0}")]
    Io(io::Error),
}

impl BlobError {
    /// Its HTTP status.
    pub fn status(&self) -> u16 {
        match self {
            BlobError::DiskFull => 507,
            BlobError::Unavailable(_) => 503,
            BlobError::Lost => 410,
            BlobError::Io(_) => 500,
        }
    }
}

impl From<io::Error> for BlobError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => BlobError::DiskFull,
            _ => BlobError::Io(error),
        }
    }
}

/// Why a request to another holder failed.
#[derive(Debug, thiserror::Error)]
pub enum TransferError {
    #[error("its disk is full")]
    DiskFull,
    #[error("it does not have the data")]
    Missing,
    #[error("it failed, see its log")]
    Failed,
    #[error("the data arrived damaged")]
    Damaged,
    #[error(transparent)]
    Link(#[from] LinkError),
    /// This machine's own disk failed.
    #[error(transparent)]
    Local(#[from] BlobError),
}
