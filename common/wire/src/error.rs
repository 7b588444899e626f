//! Errors of frames and stored values.

use pomona_common::{Failure, ModelName};

/// A frame that cannot be read or written.
#[derive(Debug, thiserror::Error)]
pub enum WireError {
    /// Longer than this kind may be.
    #[error("frame of {len} bytes exceeds the limit of {limit}")]
    TooLong { len: usize, limit: usize },
    /// Shorter than its header, or cut off.
    #[error("frame is truncated")]
    Truncated,
    /// Another kind of message.
    #[error("unexpected frame kind {got}, expected {want}")]
    Kind {
        /// Kind in the frame.
        got: u8,
        want: u8,
    },
    /// Made by a newer program.
    #[error("version {got} is not {known}, which this program reads: update it")]
    Version {
        /// Version in the frame.
        got: u8,
        /// Newest version known here.
        known: u8,
    },
    /// Stored by a program that is too old.
    #[error(
        "stored by an earlier program (version {got}, {oldest} is the oldest that can be read): move the \
         folder away to start with empty state"
    )]
    TooOld {
        /// Version of the value.
        got: u8,
        /// Oldest version known here.
        oldest: u8,
    },
    /// The payload is not a message.
    #[error("payload does not decode")]
    Decode(#[source] bincode::error::DecodeError),
    /// The payload is not a map of named fields.
    #[error("named fields do not decode")]
    Fields(#[source] rmp_serde::decode::Error),
    /// The payload is not compressed as its kind is.
    #[error("payload does not decompress")]
    Inflate(#[source] std::io::Error),
    /// The first byte of the payload names no message.
    #[error("unknown message tag {0}")]
    Tag(u8),
    /// Bytes follow the message.
    #[error("{0} trailing bytes after the message")]
    TrailingBytes(usize),
    /// The message cannot be encoded.
    #[error("message does not encode")]
    Encode(#[source] bincode::error::EncodeError),
    /// The frame's request cannot be used. Other frames are not affected.
    #[error("{failure}")]
    Refused {
        /// The sequence that an engine was to start.
        sequence: Option<u64>,
        failure: Box<Failure>,
    },
    /// The pipe or file failed.
    #[error("frame transport failed")]
    Io(#[source] std::io::Error),
}

impl WireError {
    /// The failure of the request whose frame this is.
    pub fn into_failure(self) -> Failure {
        match self {
            WireError::Refused { failure, .. } => *failure,
            other => unreadable(other),
        }
    }

    pub(crate) fn refused(failure: Failure) -> Self {
        WireError::Refused { sequence: None, failure: Box::new(failure) }
    }

    /// Limits the error to one sequence of an engine.
    pub(crate) fn of_sequence(self, sequence: u64) -> Self {
        WireError::Refused { sequence: Some(sequence), failure: Box::new(self.into_failure()) }
    }
}

pub(crate) fn unreadable(cause: impl std::fmt::Display) -> Failure {
    Failure::internal(format!("the request cannot be read: {cause}"))
}

/// The refusal of a need that a program does not know. Other machines may be newer, so they are still asked.
pub(crate) fn too_old_for(model: &ModelName, need: &str) -> Failure {
    let detail = format!(
        "its nodes or the coordinator are too old for {need}: `pomona doctor` names the machines to update"
    );
    Failure::not_loaded(model, detail)
}
