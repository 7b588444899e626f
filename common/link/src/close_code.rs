//! QUIC application error codes that tell a peer why its session was closed.

use pomona_common::REVOKED;

/// Reasons for a close that the peer acts on. 0 is any other reason, and 1 a refused handshake.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CloseCode {
    Revoked = 2,
    /// Another process runs under this coordinator's number.
    DuplicateCoordinator = 3,
    /// The node was told to stop.
    Stopped = 4,
    /// The peer is a coordinator that was removed or given up.
    RemovedCoordinator = 5,
}

impl CloseCode {
    /// Beginning of the reason phrase, which the detail follows.
    pub(crate) fn phrase(self) -> &'static str {
        match self {
            Self::Revoked => REVOKED,
            Self::DuplicateCoordinator => "duplicate coordinator",
            Self::Stopped => "the node has stopped",
            Self::RemovedCoordinator => "this coordinator was removed from the cluster",
        }
    }

    pub(crate) fn decode(code: u64) -> Option<Self> {
        [Self::Revoked, Self::DuplicateCoordinator, Self::Stopped, Self::RemovedCoordinator]
            .into_iter()
            .find(|known| code == *known as u64)
    }
}
