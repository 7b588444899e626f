//! Both ends of the renewal of an expired certificate: a node proves that it holds the key, and gets a new certificate
//! while the cluster still lists it, however long it was away.

use std::net::SocketAddr;
use std::time::Duration;

use pomona_common::protocol::renew::{RenewAnswer, RenewRequest};
use pomona_common::{KeyPrint, NodeId};
use rcgen::{KeyPair, PublicKeyData, SigningKey};
use ring::signature;

use crate::error::{LinkError, certificate_error};
use crate::identity::Identity;
use crate::public_key::fingerprint_of;
use crate::purpose::Purpose;
use crate::role::Role;
use crate::tls;
use crate::unauthenticated::{EXCHANGE_TIMEOUT, IncomingExchange, UnauthenticatedExchange, exporter};

/// Exporter label: what binds a signature to one TLS session.
const EXPORTER_LABEL: &[u8] = b"EXPORTER-pomona-renew-1";

/// Requests a new certificate, PEM, for an expired one from the coordinator at `address`.
///
/// # Errors
/// No answer, not a coordinator of the node's cluster, or it refuses.
pub async fn renew(address: SocketAddr, identity: &Identity) -> Result<String, LinkError> {
    let config = tls::renewal_config(identity, Purpose::Renew.protocols(u16::MAX))?;
    let outgoing = UnauthenticatedExchange::dial(address, config, identity.cluster()).await?;
    let renewed = tokio::time::timeout(EXCHANGE_TIMEOUT, send_request(&outgoing, identity))
        .await
        .map_err(|_| LinkError::Deadline(EXCHANGE_TIMEOUT))?;
    outgoing.end().await;
    renewed
}

async fn send_request(outgoing: &UnauthenticatedExchange, identity: &Identity) -> Result<String, LinkError> {
    let key = KeyPair::from_pem(&identity.key_pem).map_err(certificate_error)?;
    let request = RenewRequest {
        certificate: identity.certificate_pem.clone(),
        public_key: key.der_bytes().to_vec(),
        signature: key.sign(&exporter(&outgoing.connection, EXPORTER_LABEL)?).map_err(certificate_error)?,
    };
    match outgoing.send_request(&request).await? {
        RenewAnswer::Renewed { certificate } => Ok(certificate),
        RenewAnswer::Refused(why) => Err(LinkError::refusal(why)),
    }
}

/// A request for a certificate, from a node that proved to hold the key.
pub struct Renewal {
    pub node: NodeId,
    /// The print of its key.
    pub key: KeyPrint,
    /// The key: a point of P-256, uncompressed.
    pub public_key: Vec<u8>,
    /// The end of its certificate, since 1970; `None` if that is still valid by this machine's clock.
    pub expired_at: Option<Duration>,
}

/// A node that wants a certificate, and has shown nothing yet.
pub struct Renewing {
    incoming: IncomingExchange,
    own: Identity,
}

impl Renewing {
    pub(crate) fn new(connection: quinn::Connection, own: Identity) -> Self {
        Self { incoming: IncomingExchange::new(connection), own }
    }

    /// Reads the request, checks its proofs, lets `decide` answer it, sends the answer.
    ///
    /// # Errors
    /// The node goes away or breaks the protocol.
    pub async fn serve<F: Future<Output = RenewAnswer>>(
        self,
        decide: impl FnOnce(Renewal) -> F,
    ) -> Result<(), LinkError> {
        let own = &self.own;
        let checked = |request, exporter| async move {
            match check(request, own, &exporter) {
                Ok(renewal) => decide(renewal).await,
                Err(error) => RenewAnswer::Refused(error.to_string()),
            }
        };
        self.incoming.serve((EXPORTER_LABEL, b"renewal ended"), checked).await
    }
}

fn check(request: RenewRequest, own: &Identity, exporter: &[u8; 32]) -> Result<Renewal, LinkError> {
    let (peer, expired_at) = tls::expired_peer(&request.certificate, own)?;
    let wrong = |what: &str| LinkError::Certificate(what.to_owned());
    let Role::Node(node) = peer.role else {
        return Err(wrong("only nodes can renew a certificate"));
    };
    if fingerprint_of(&request.public_key) != peer.key {
        return Err(wrong("the certificate is for another key"));
    }
    let key = signature::UnparsedPublicKey::new(&signature::ECDSA_P256_SHA256_ASN1, &request.public_key);
    key.verify(exporter, &request.signature)
        .map_err(|_| wrong("invalid signature: the requester does not hold the private key"))?;
    Ok(Renewal { node, key: peer.key, public_key: request.public_key, expired_at })
}
