//! Identities of this process and of verified peers.

use std::fmt;

use pomona_common::{ClusterId, KeyPrint, MachineRole, NodeId};
use rcgen::{KeyPair, PublicKeyData};

use crate::error::{LinkError, certificate_error};

/// Role of a process in the cluster; its certificate names it, and both ends check it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// A Raft voter with this number.
    Coordinator(u64),
    /// A machine that answers requests.
    Node(NodeId),
}

impl Role {
    /// The number, of a coordinator.
    pub fn coordinator(self) -> Option<u64> {
        match self {
            Role::Coordinator(number) => Some(number),
            Role::Node(_) => None,
        }
    }

    /// The id, of a node.
    pub fn node(self) -> Option<NodeId> {
        match self {
            Role::Coordinator(_) => None,
            Role::Node(id) => Some(id),
        }
    }

    /// The SPIFFE id of the role.
    pub(crate) fn uri(self, cluster: ClusterId) -> String {
        format!("spiffe://{cluster}/{self}")
    }

    /// The name a client asks for: it binds a server to its cluster and its kind.
    pub(crate) fn server_name(self, cluster: ClusterId) -> String {
        let kind = match self {
            Role::Coordinator(_) => "coordinator",
            Role::Node(_) => "node",
        };
        format!("{kind}.{cluster}.pomona.internal")
    }

    pub(crate) fn from_uri(uri: &str, cluster: ClusterId) -> Option<Self> {
        let path = uri.strip_prefix(&format!("spiffe://{cluster}/"))?;
        match path.split_once('/')? {
            ("coordinator", number) => number.parse().ok().map(Role::Coordinator),
            ("node", id) => id.parse().ok().map(Role::Node),
            _ => None,
        }
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Role::Coordinator(number) => write!(f, "coordinator/{number}"),
            Role::Node(id) => write!(f, "node/{id}"),
        }
    }
}

/// What the authority knew of a node when it signed its certificate. It outlasts a restore, which may lose the record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Standing {
    /// Its machine holds the authority, and signed the certificate itself.
    Authority,
    Member(MachineRole),
    Unapproved,
}

impl Standing {
    /// Its name in a certificate. A DNS name, because versions before 0.4.0 refuse a second URI.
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
