//! Why a model was not fetched, and whether waiting helps.

use std::io;

use pomona_link::{LinkError, Session};
use pomona_store::StoreError;

use crate::store::NameCollision;

#[derive(Debug, thiserror::Error)]
pub enum FetchError {
    #[error("no node serves `{0}`: {1}")]
    NoSource(String, SourceFault),
    /// All sources failed midway. What was fetched is kept, and some of it is new.
    #[error("the transfer of `{0}` is incomplete: {1}")]
    Broken(String, SourceFault),
    #[error("the copy is no longer wanted")]
    Stopped,
    #[error("the encrypted volume is not mounted")]
    Unmounted,
    #[error("cannot write the model; is the disk full?")]
    Io(#[from] io::Error),
    #[error("the copy needs {} MB more of disk, and {} MB are free", need.div_ceil(1_000_000), free / 1_000_000)]
    NoDisk { need: u64, free: u64 },
    #[error("`{0}` does not match the catalogue's digest, and was removed")]
    OtherContents(String),
    #[error("the received files are not a valid model")]
    Store(#[from] StoreError),
    #[error(transparent)]
    Collision(#[from] NameCollision),
}

impl FetchError {
    /// Whether only the connection or the volume is away, so that the copy waits for it.
    pub fn is_interruption(&self) -> bool {
        match self {
            Self::NoSource(_, fault) | Self::Broken(_, fault) => fault.is_interruption,
            other => matches!(other, Self::Unmounted),
        }
    }
}

/// Why a source sends no more.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{reason}")]
pub struct SourceFault {
    pub reason: String,
    /// False if the source has answered, with a refusal or with wrong bytes.
    pub is_interruption: bool,
}

impl SourceFault {
    pub(super) fn interruption(reason: impl Into<String>) -> Self {
        Self { reason: reason.into(), is_interruption: true }
    }

    pub(super) fn refusal(reason: impl Into<String>) -> Self {
        Self { reason: reason.into(), is_interruption: false }
    }

    /// A source refuses by ending a stream. A relay that has no source ends the whole session.
    pub(super) fn of(session: &Session, error: &LinkError) -> Self {
        let is_interruption = !session.is_open() || matches!(error, LinkError::Deadline(_));
        Self { reason: error.to_string(), is_interruption }
    }

    /// The fault to report of two. A refusal comes first, since it may have ended the session that the other one names.
    pub(super) fn or(self, later: Self) -> Self {
        if self.is_interruption { later } else { self }
    }
}
