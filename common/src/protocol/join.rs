//! Messages between a new node and a coordinator before the node has a certificate.

use std::fmt;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::id::{NodeId, TokenId};

/// Refusal for a revoked node. A rented one then removes what it holds.
pub const REVOKED: &str = "this node was revoked";
/// Refusal for a node that no operator has approved yet.
pub const UNAPPROVED: &str = "this node awaits approval by an operator: `pomona node approve`";
/// Refusal for a node that lost its approval by renewing an expired certificate.
pub const EXPIRED: &str =
    "its certificate had expired, so an operator must approve it again: `pomona node approve`";
/// Begins the refusal of a node whose identity a running process has, in every version.
pub const DUPLICATE: &str = "another process uses this node's identity";
/// The usual cause of [`DUPLICATE`].
pub const DUPLICATE_CAUSE: &str = "most likely a state folder was copied, as Migration Assistant does";
/// The remedy for [`DUPLICATE`]. It says "the copy", not "here": whichever machine connects second is refused.
pub const DUPLICATE_REMEDY: &str = "run `pomona leave --force` on the copy, and then the line that `pomona token create` prints on an operator's machine";
/// Why a coordinator has refused this machine's version.
pub const OUTDATED: &str = "this machine's Pomona is too old for that one's";
/// Why this machine has refused another one's version.
pub const PEER_OUTDATED: &str = "its Pomona is too old for this machine's";
/// The remedy for a coordinator that is too old. `pomona update` waits for a cluster, which that machine lacks.
pub const UPDATE_REMEDY: &str = "stop Pomona there, run the new `install.sh`, and start it again";
/// Ends the refusals of a node without approval, in every version.
const APPROVE_COMMAND: &str = "`pomona node approve`";

/// Why a node gets no session. The frames have no field for a code, so the words stand for one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeRefusal {
    Revoked,
    Unapproved,
    Duplicate,
    /// The node is too old for the coordinator.
    Outdated,
    /// The coordinator is too old for the node.
    CoordinatorOutdated,
}

impl NodeRefusal {
    /// The cause and the remedy of a refusal that an update mends.
    pub const fn of_versions(self) -> Option<(&'static str, &'static str)> {
        match self {
            Self::Outdated => Some((OUTDATED, "run `pomona update PACKAGE` here")),
            Self::CoordinatorOutdated => Some((PEER_OUTDATED, UPDATE_REMEDY)),
            Self::Revoked | Self::Unapproved | Self::Duplicate => None,
        }
    }

    /// Finds a refusal in an error, which other processes may have added to.
    pub fn in_message(message: &str) -> Option<Self> {
        if message.contains(REVOKED) {
            Some(Self::Revoked)
        } else if message.contains(APPROVE_COMMAND) {
            Some(Self::Unapproved)
        } else if message.contains(DUPLICATE) {
            Some(Self::Duplicate)
        } else if message.contains(OUTDATED) {
            Some(Self::Outdated)
        } else if message.contains(PEER_OUTDATED) {
            Some(Self::CoordinatorOutdated)
        } else {
            None
        }
    }
}

/// [`DUPLICATE`] with its cause and remedy.
pub fn duplicate_message() -> String {
    format!("{DUPLICATE} ({DUPLICATE_CAUSE}): {DUPLICATE_REMEDY}")
}

/// SHA-256 of a public key as X.509 encodes it (SubjectPublicKeyInfo): the name of a key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct KeyPrint(pub [u8; 32]);

impl KeyPrint {
    /// The first 80 bits as five words that two people can compare by voice: proquints
    /// (Wilkerson, arXiv:0901.4016), 16 bits each.
    pub fn words(&self) -> String {
        const CONSONANTS: &[u8; 16] = b"bdfghjklmnprstvz";
        const VOWELS: &[u8; 4] = b"aiou";
        let word = |pair: &[u8]| -> String {
            let bits = usize::from(pair[0]) << 8 | usize::from(pair[1]);
            [
                CONSONANTS[bits >> 12],
                VOWELS[bits >> 10 & 3],
                CONSONANTS[bits >> 6 & 15],
                VOWELS[bits >> 4 & 3],
                CONSONANTS[bits & 15],
            ]
            .map(char::from)
            .iter()
            .collect()
        };
        let words: Vec<String> = self.0[..10].chunks(2).map(word).collect();
        words.join("-")
    }
}

impl fmt::Display for KeyPrint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&crate::hex::encode(self.0))
    }
}

impl fmt::Debug for KeyPrint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "KeyPrint({self})")
    }
}

/// What the cluster keeps of a token's secret: a hash, which is the key that proofs of the
/// secret are made with. Knowing it allows joining for as long as the token is open, so it is
/// shown nowhere.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenVerifier(pub [u8; 32]);

impl fmt::Debug for TokenVerifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TokenVerifier(..)")
    }
}

/// Sent by a machine that wants to join. `proof` shows that it knows the token's secret and
/// `signature` that it holds the key; both cover this TLS session, so neither can be relayed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinRequest {
    pub token: TokenId,
    /// Id the machine has drawn for itself.
    pub node: NodeId,
    pub name: String,
    /// Its public key: a point of P-256, uncompressed.
    pub public_key: Vec<u8>,
    /// HMAC-SHA256 under the token's verifier.
    pub proof: [u8; 32],
    /// ECDSA with SHA-256, ASN.1.
    pub signature: Vec<u8>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum JoinAnswer {
    Admitted {
        /// The node's certificate, PEM.
        certificate: String,
        /// Coordinator addresses; the one that answered is reachable anyway.
        coordinators: Vec<SocketAddr>,
        /// Whether it may serve now; an operator approves it otherwise.
        approved: bool,
    },
    /// Not with this token, or not now.
    Refused(String),
    /// Welcome as a coordinator.
    Coordinator {
        /// Its number, which it keeps.
        number: u64,
        /// The authority's private key, sealed for the holder of the token in this TLS session.
        sealed_key: Vec<u8>,
        /// The other coordinators and where they are.
        coordinators: Vec<(u64, SocketAddr)>,
    },
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_refusal_is_recognised() {
        assert_eq!(NodeRefusal::in_message(REVOKED), Some(NodeRefusal::Revoked));
        assert_eq!(NodeRefusal::in_message(UNAPPROVED), Some(NodeRefusal::Unapproved));
        assert_eq!(NodeRefusal::in_message(EXPIRED), Some(NodeRefusal::Unapproved));
        let released = "session ended: another process uses this node's identity; if its disk was copied";
        for message in [released, &duplicate_message()] {
            assert_eq!(NodeRefusal::in_message(message), Some(NodeRefusal::Duplicate));
        }
        assert_eq!(NodeRefusal::in_message("no answer"), None);
    }

    #[test]
    fn refusals_keep_their_released_sentences() {
        assert_eq!(REVOKED, "this node was revoked");
        assert_eq!(UNAPPROVED, "this node awaits approval by an operator: `pomona node approve`");
        assert_eq!(
            EXPIRED,
            "its certificate had expired, so an operator must approve it again: `pomona node approve`"
        );
        assert_eq!(DUPLICATE, "another process uses this node's identity");
    }

    #[test]
    fn words_are_proquints() {
        let mut print = KeyPrint([0; 32]);
        // The paper's example: 127.0.0.1 and 63.84.220.193.
        print.0[..8].copy_from_slice(&[127, 0, 0, 1, 63, 84, 220, 193]);
        assert_eq!(print.words(), "lusab-babad-gutih-tugad-babab");
    }
}
