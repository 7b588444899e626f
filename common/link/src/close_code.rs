//! QUIC application error codes that tell a peer why its session was closed.

use pomona_common::REVOKED;

/// Reasons for a close that the peer acts on. 0 is any other reason, and 1 a refused handshake.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CloseCode {
    Revoked = 2,
    /// Another process runs under this coordinator's number.
    DuplicateCoordinator = 3,
    /// The node was told to stop. Versions up to 0.4.0 treat it as any other close.
    Stopped = 4,
    /// The peer is a coordinator that was removed or given up. Coordinators up to 0.5.1 send only the phrase.
    RemovedCoordinator = 5,
}

impl CloseCode {
    /// Beginning of the reason phrase. Peers up to protocol 19 send code 0, and know only this text.
    pub(crate) fn phrase(self) -> &'static str {
        match self {
            Self::Revoked => REVOKED,
            Self::DuplicateCoordinator => "duplicate coordinator",
            Self::Stopped => "the node has stopped",
            Self::RemovedCoordinator => "this coordinator was removed from the cluster",
        }
    }

    pub(crate) fn decode(code: u64, reason: &[u8]) -> Option<Self> {
        [Self::Revoked, Self::DuplicateCoordinator, Self::Stopped, Self::RemovedCoordinator].into_iter().find(
            |known| code == *known as u64 || (code == 0 && reason.starts_with(known.phrase().as_bytes())),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn close_codes_are_decoded_by_number_and_from_phrases_up_to_protocol_19() {
        for (code, reason, decoded) in [
            (2, "any text", Some(CloseCode::Revoked)),
            (3, "", Some(CloseCode::DuplicateCoordinator)),
            (0, "this node was revoked", Some(CloseCode::Revoked)),
            (0, "duplicate coordinator: coordinator 2 runs", Some(CloseCode::DuplicateCoordinator)),
            (0, "the name `this node was revoked` is taken", None),
            (1, "this node was revoked", None),
            (4, "", Some(CloseCode::Stopped)),
            (5, "", Some(CloseCode::RemovedCoordinator)),
            (0, "this coordinator was removed from the cluster", Some(CloseCode::RemovedCoordinator)),
            (6, "", None),
        ] {
            assert_eq!(CloseCode::decode(code, reason.as_bytes()), decoded, "{code} {reason}");
        }
    }
}
