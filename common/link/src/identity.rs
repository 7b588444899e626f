//! Identities of this process and of verified peers.

use std::fmt;

use pomona_common::{ClusterId, KeyPrint, MachineRole};
use rcgen::{KeyPair, PublicKeyData};

use crate::error::{LinkError, certificate_error};
use crate::role::Role;

/// What the authority knew of a node when it signed its certificate. It outlasts a restore, which may lose the record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Standing {
    /// Its machine holds the authority, and signed the certificate itself.
    Authority,
    Member(MachineRole),
    Unapproved,
}

impl Standing {
    /// The standing's name in a certificate. Stored certificates have it as a DNS name.
    pub(crate) fn dns_name(self) -> String {
        let label = match self {
            Standing::Authority => "authority".to_owned(),
            Standing::Member(role) => role.to_string(),
            Standing::Unapproved => "unapproved".to_owned(),
        };
        format!("{label}.standing.pomona.internal")
    }

    pub(crate) fn from_dns_name(name: &str) -> Option<Self> {
        let members = MachineRole::ALL.into_iter().map(Standing::Member);
        let mut all = members.chain([Standing::Authority, Standing::Unapproved]);
        all.find(|standing| standing.dns_name() == name)
    }
}

/// A process's own key and certificate.
#[derive(Clone)]
pub struct Identity {
    pub(crate) cluster: ClusterId,
    pub(crate) role: Role,
    pub(crate) certificate_pem: String,
    pub(crate) key_pem: String,
    pub(crate) authority_pem: String,
}

impl Identity {
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    pub fn role(&self) -> Role {
        self.role
    }

    pub fn certificate_pem(&self) -> &str {
        &self.certificate_pem
    }

    /// Its public key: a point of P-256, uncompressed.
    ///
    /// # Errors
    /// The key is damaged.
    pub fn public_key(&self) -> Result<Vec<u8>, LinkError> {
        let key = KeyPair::from_pem(&self.key_pem).map_err(certificate_error)?;
        Ok(key.der_bytes().to_vec())
    }

    /// The same process with another certificate, PEM, for its key.
    pub fn with_certificate(self, certificate_pem: String) -> Self {
        Self { certificate_pem, ..self }
    }
}

impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Identity({} of {})", self.role, self.cluster)
    }
}

/// The other end of a session, by its verified certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Peer {
    pub role: Role,
    pub key: KeyPrint,
    /// `None` for coordinators, and in certificates that versions before 0.4.0 signed.
    pub standing: Option<Standing>,
}
