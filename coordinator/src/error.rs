//! Errors of starting and recovering a coordinator.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use pomona_link::LinkError;
use pomona_link::https::TlsError;
use pomona_raft::RaftError;

/// The remedy for [`CoordinatorError::Duplicate`].
pub const COPY_REMEDY: &str = "to keep both machines, run `pomona token create` on that one, and here the line that it prints, with --replace; to move the coordinator here, run `pomona uninstall` there, so that it stays off after a boot, and start this one again";

/// A database of a coordinator that has run is missing, empty or damaged.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("this machine's coordinator has lost its state, as {problem}: {remedy}")]
pub struct LostState {
    pub problem: String,
    pub remedy: String,
}

/// Why a coordinator does not start.
#[derive(Debug, thiserror::Error)]
pub enum CoordinatorError {
    /// The state folder cannot be used.
    #[error("cannot use {path}")]
    State {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The HTTP port is taken.
    #[error("cannot listen on http {address}; is another coordinator running?")]
    Listen {
        address: SocketAddr,
        #[source]
        source: io::Error,
    },
    #[error("this folder is a copy of coordinator {number}, which runs at {address} already: {COPY_REMEDY}")]
    Duplicate { number: u64, address: SocketAddr },
    #[error(transparent)]
    Lost(LostState),
    #[error(
        "this machine has no coordinator with a cluster's state, so nothing was changed: recover another one, or restore a backup"
    )]
    NothingToRecover,
    /// Keys or sockets of the cluster.
    #[error(transparent)]
    Link(#[from] LinkError),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error("replicated state")]
    Raft(#[from] RaftError),
    /// The system gives no randomness.
    #[error("the system's random number generator failed: {0}")]
    Random(String),
}

pub(crate) fn state_error(path: &Path) -> impl FnOnce(io::Error) -> CoordinatorError + use<> {
    let path = path.to_owned();
    move |source| CoordinatorError::State { path, source }
}
