//! Errors of a replica.

use std::io;
use std::path::{Path, PathBuf};

/// Why a replica does not start or a command is not taken.
#[derive(Debug, thiserror::Error)]
pub enum RaftError {
    /// The databases cannot be opened.
    #[error("replicated state in {folder} cannot be opened")]
    Open {
        folder: PathBuf,
        #[source]
        source: Box<redb::Error>,
    },
    /// A database is missing, empty or damaged.
    #[error("{file} {problem}")]
    Lost { file: PathBuf, problem: &'static str },
    /// Raft refused to start or has stopped.
    #[error(
        "this coordinator has stopped writing: {0}; it goes on by itself when its disk has free space and no errors"
    )]
    Stopped(String),
    /// This coordinator does not lead, and only the leader can do this.
    #[error("not the leader: the leader is coordinator {0:?}")]
    NotLeader(Option<u64>),
    /// The command was not written.
    #[error(
        "no quorum: a majority of the coordinators is unreachable, so nothing was changed; see `pomona \
         coordinator list`"
    )]
    NoLeader,
    /// The leader was lost before it answered, or too many later writes have displaced the command's result.
    #[error(
        "the outcome is unknown, because the leader was lost or overloaded: check the result, and repeat the \
         command if needed"
    )]
    Unknown,
    /// A message of Raft does not encode or decode.
    #[error("raft message does not decode")]
    Message(#[source] io::Error),
}

impl RaftError {
    pub(crate) fn cannot_open(folder: &Path, source: redb::Error) -> Self {
        Self::Open { folder: folder.to_owned(), source: Box::new(source) }
    }
}
