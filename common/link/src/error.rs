//! Errors of certificates, sessions and streams.

use std::path::PathBuf;

use pomona_common::protocol::join::{OUTDATED, PEER_OUTDATED};

use crate::role::Role;

/// The reason in the message of [`LinkError::ClocksDiffer`].
pub const CLOCKS_DIFFER: &str = "its clock and this machine's differ by more than 15 minutes";
/// Begins the error of a join that has reached a coordinator.
const REFUSES: &str = "the coordinator refuses";

#[derive(Debug, thiserror::Error)]
pub enum LinkError {
    /// A key or certificate file cannot be used.
    #[error("cannot use {path}")]
    File {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    /// A key or certificate is not what it should be.
    #[error("certificate error: {0}")]
    Certificate(String),
    /// The port cannot be opened.
    #[error("cannot open udp {address}")]
    Bind {
        address: std::net::SocketAddr,
        #[source]
        source: std::io::Error,
    },
    /// The socket is gone; another one has to be opened.
    #[error("the UDP socket is closed")]
    SocketLost,
    /// The peer was silent until the handshake timed out.
    #[error("no session with {0}: no answer")]
    NoAnswer(std::net::SocketAddr),
    /// The session was refused.
    #[error("no session with {address}: {reason}")]
    Connect { address: std::net::SocketAddr, reason: String },
    /// A member of the cluster was refused for its version.
    #[error("no session with {address}: {PEER_OUTDATED}")]
    OutdatedPeer { address: std::net::SocketAddr, peer: Role },
    /// A member of the cluster has refused this machine for its version.
    #[error("no session with {0}: {OUTDATED}")]
    Outdated(std::net::SocketAddr),
    /// One side finds the other's certificate not valid at this time.
    #[error("no session with {0}: {CLOCKS_DIFFER}")]
    ClocksDiffer(std::net::SocketAddr),
    /// No session in time, because the system refuses the datagrams.
    #[error(transparent)]
    Send(#[from] crate::SendError),
    /// The session has ended.
    #[error("session ended: {0}")]
    Closed(String),
    /// The peer did not answer in time.
    #[error("no answer within {0:?}")]
    Deadline(std::time::Duration),
    /// A join token cannot be used.
    #[error("this token cannot be used: {0}")]
    Token(String),
    /// The coordinator refuses a join.
    #[error("{REFUSES}: {0}")]
    Refused(String),
    /// The cluster refuses this node's id and key for good.
    #[error("{REFUSES}: {}", pomona_common::REVOKED)]
    Revoked,
    /// A frame cannot be read or written.
    #[error("bad frame")]
    Frame(#[from] pomona_wire::WireError),
}

impl LinkError {
    /// Decodes a refusal. Its frame has no field for a code, so one exact text stands for a revocation.
    pub fn refusal(why: String) -> Self {
        match why.as_str() {
            pomona_common::REVOKED => Self::Revoked,
            _ => Self::Refused(why),
        }
    }

    /// Whether what another process has printed holds a [`LinkError::Refused`] or [`LinkError::Revoked`].
    pub fn means_refused(message: &str) -> bool {
        message.contains(REFUSES)
    }
}

pub(crate) fn certificate_error(error: rcgen::Error) -> LinkError {
    LinkError::Certificate(error.to_string())
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn a_refused_join_has_the_released_sentence() {
        let released = "the coordinator refuses: this node was revoked";
        let revoked = LinkError::refusal("this node was revoked".to_owned());
        assert_matches!(revoked, LinkError::Revoked);
        assert_eq!(revoked.to_string(), released);
        assert!(LinkError::means_refused(released));
    }
}
