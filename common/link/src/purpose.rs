//! Kinds of connections, and their protocol names and versions in the handshake.

use pomona_common::protocol::PROTOCOL;

use crate::error::LinkError;
use crate::farewell;
use crate::role::Role;

/// Ends the reason with which every version closes the connection of a peer that is too old.
pub(crate) const UPDATE_THE_OLDER: &str = "update pomona on the older machine";

/// Kind of a connection. Each has its own, so that bulk data never shares a flow-control
/// window with a token stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// Control messages and token streams of a node.
    Control,
    Raft,
    /// A machine without certificate that holds a token.
    Join,
    /// A node with an expired certificate.
    Renew,
    /// Weights or KV from one node to another.
    Weights,
    /// Weights or KV that a node asks a coordinator for, because it reaches no node that has them.
    RelayedWeights,
    /// Weights or KV that a node gives through a coordinator, which asks for them.
    Give,
    /// A coordinator asks a node to dial back to it.
    DialBack,
}

impl Purpose {
    pub(crate) const ALL: [Purpose; 8] = [
        Purpose::Control,
        Purpose::Raft,
        Purpose::Join,
        Purpose::Renew,
        Purpose::Weights,
        Purpose::RelayedWeights,
        Purpose::Give,
        Purpose::DialBack,
    ];

    /// Purposes that a server of this role accepts.
    pub(crate) fn of_server(role: Role) -> &'static [Purpose] {
        match role {
            Role::Coordinator(_) => &[
                Purpose::Control,
                Purpose::Raft,
                Purpose::Join,
                Purpose::Renew,
                Purpose::RelayedWeights,
                Purpose::Give,
            ],
            Role::Node(_) => &[Purpose::Weights],
        }
    }

    const fn name(self) -> &'static str {
        match self {
            Purpose::Control => "pomona-control",
            Purpose::Raft => "pomona-raft",
            Purpose::Join => "pomona-join",
            Purpose::Renew => "pomona-renew",
            Purpose::Weights => "pomona-weights",
            Purpose::RelayedWeights => "pomona-relay",
            Purpose::Give => "pomona-give",
            Purpose::DialBack => "pomona-dial-back",
        }
    }

    /// The oldest version that gets a session.
    const fn oldest(self) -> u16 {
        match self {
            Purpose::Control => PROTOCOL,
            Purpose::Raft => pomona_wire::stored::OLDEST_PEER as u16,
            Purpose::Join
            | Purpose::Renew
            | Purpose::Weights
            | Purpose::RelayedWeights
            | Purpose::Give
            | Purpose::DialBack => 1,
        }
    }

    /// Closes the connection with a peer whose version is too old, and tells it why.
    pub(crate) fn check_version(
        self,
        version: u16,
        connection: &quinn::Connection,
        peer: Role,
    ) -> Result<(), LinkError> {
        let (name, oldest) = (self.name(), self.oldest());
        if version >= oldest {
            return Ok(());
        }
        let why = format!(
            "{name} version {version} is too old ({oldest} is the oldest supported): {UPDATE_THE_OLDER}"
        );
        farewell::close(connection, 1, why.as_bytes());
        Err(LinkError::OutdatedPeer { address: connection.remote_address(), peer })
    }

    const fn newest(self) -> u16 {
        match self {
            Purpose::Control => PROTOCOL,
            // Raft's messages carry their own version; this one tells what a coordinator reads.
            Purpose::Raft => pomona_wire::stored::VERSION as u16,
            Purpose::Join
            | Purpose::Renew
            | Purpose::Weights
            | Purpose::RelayedWeights
            | Purpose::Give
            | Purpose::DialBack => 1,
        }
    }

    /// Protocol names for the handshake (ALPN), newest first, so that both ends agree on the newest that they share.
    /// Unsupported versions are listed too: a failed handshake could not tell the peer why it is refused.
    pub(crate) fn protocols(self, newest: u16) -> Vec<Vec<u8>> {
        let versions = (1..=self.newest().min(newest)).rev();
        versions.map(|version| format!("{}/{version}", self.name()).into_bytes()).collect()
    }

    pub(crate) fn of_protocol(protocol: &[u8]) -> Option<(Self, u16)> {
        let (name, version) = std::str::from_utf8(protocol).ok()?.split_once('/')?;
        let purpose = Self::ALL.into_iter().find(|purpose| purpose.name() == name)?;
        Some((purpose, version.parse().ok()?))
    }

    /// Whether clients of this role are allowed; members do not join.
    pub(crate) fn admits(self, role: Role) -> bool {
        matches!(
            (self, role),
            (Purpose::Control | Purpose::Weights | Purpose::RelayedWeights | Purpose::Give, Role::Node(_))
                | (Purpose::Raft, Role::Coordinator(_))
        )
    }
}
