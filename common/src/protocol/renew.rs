//! Messages with which a node renews an expired certificate.

use serde::{Deserialize, Serialize};

/// Sent by the node. The signature shows that it holds the key of its old certificate, and covers
/// this TLS session, so that it cannot be relayed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RenewRequest {
    /// The certificate that ran out, PEM.
    pub certificate: String,
    /// Its key: a point of P-256, uncompressed.
    pub public_key: Vec<u8>,
    /// ECDSA with SHA-256, ASN.1, over the session's exporter.
    pub signature: Vec<u8>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RenewAnswer {
    Renewed {
        /// The new certificate as PEM.
        certificate: String,
    },
    /// It does not, for a reason that people can act on.
    Refused(String),
}
