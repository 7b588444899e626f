//! Connection reversal, for a node that cannot reach coordinators behind NAT. A coordinator dials the node's open port
//! from its own, which opens its router for that pair of ports. The node then dials back from the same port, so
//! joining, renewal, control and transfers all work as usual, under the same mutual TLS.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::path::Path;

use parking_lot::Mutex;
use pomona_common::limits;

use crate::error::LinkError;
use crate::files::{read_addresses, write_addresses};
use crate::identity::Identity;
use crate::purpose::Purpose;
use crate::reset::{ResetKey, server_socket};
use crate::{farewell, tls};

/// Default UDP port at which coordinators dial a node.
pub const DEFAULT_PORT: u16 = 7713;
/// In a membership's folder: the address of the port.
const FILE: &str = "dial-back";

/// This process's routing table: addresses that only the port which they dialled can reach, the latest last.
static ROUTES: Mutex<VecDeque<(SocketAddr, quinn::Endpoint)>> = Mutex::new(VecDeque::new());

/// The socket that a dial of this address must use, if it is a particular one.
pub(crate) fn socket_toward(address: SocketAddr) -> Option<quinn::Endpoint> {
    let routes = ROUTES.lock();
    let route = routes.iter().find(|(to, _)| *to == address);
    route.map(|(_, socket)| socket.clone())
}

fn add_route(address: SocketAddr, socket: &quinn::Endpoint) {
    let mut routes = ROUTES.lock();
    routes.retain(|(to, _)| *to != address);
    if routes.len() >= limits::CONTACTS {
        routes.pop_front();
    }
    routes.push_back((address, socket.clone()));
}

/// The address at which the member with this folder waits for coordinators, if it does.
///
/// # Errors
/// The file cannot be read or is damaged.
pub fn stored_address(membership_folder: &Path) -> Result<Option<SocketAddr>, LinkError> {
    Ok(read_addresses(&membership_folder.join(FILE))?.first().copied())
}

/// Stores that address for later starts.
///
/// # Errors
/// The file cannot be written.
pub fn store_address(membership_folder: &Path, address: SocketAddr) -> Result<(), LinkError> {
    write_addresses(&membership_folder.join(FILE), &[address])
}

/// The peer that dialled the port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Caller {
    /// Where it is reached, as its router translates it.
    pub address: SocketAddr,
    /// `None` if this machine has no valid certificate for a handshake: the address is then only a hint.
    pub coordinator: Option<u64>,
}

/// The port at which coordinators dial a node.
pub struct DialBackPort {
    socket: quinn::Endpoint,
}

impl DialBackPort {
    /// Opens the port; `identity` is `None` before the machine has joined.
    ///
    /// # Errors
    /// The port is taken, or the identity is unusable.
    pub fn open(address: SocketAddr, identity: Option<&Identity>) -> Result<Self, LinkError> {
        let key = identity.map(|identity| ResetKey::derive(&identity.key_pem, "dial-back"));
        let socket = server_socket(address, server_config(identity)?, key)?;
        Ok(Self { socket })
    }

    /// The address it is bound to.
    ///
    /// # Errors
    /// The socket is gone.
    pub fn local_address(&self) -> Result<SocketAddr, LinkError> {
        self.socket.local_addr().map_err(crate::session::closed)
    }

    /// The next dial from an address that has proved to be its sender's; `None` once the port is closed.
    pub async fn accept(&self) -> Option<IncomingDial> {
        loop {
            let incoming = self.socket.accept().await?;
            if incoming.remote_address_validated() {
                let socket = self.socket.clone();
                return Some(IncomingDial { incoming, socket });
            }
            // Else a forged sender would make this machine dial a stranger.
            let _ = incoming.retry();
        }
    }
}

impl Drop for DialBackPort {
    fn drop(&mut self) {
        let own = self.socket.local_addr().ok();
        ROUTES.lock().retain(|(_, socket)| socket.local_addr().ok() != own);
    }
}

/// A dial of the port whose handshake has not run yet.
pub struct IncomingDial {
    incoming: quinn::Incoming,
    socket: quinn::Endpoint,
}

impl IncomingDial {
    /// Checks the caller's certificate if this machine has a valid one to show. This process's later dials of the
    /// caller go through the port.
    ///
    /// # Errors
    /// The caller is no coordinator of this machine's cluster, or is too slow.
    pub async fn finish(self, identity: Option<&Identity>) -> Result<Caller, LinkError> {
        let address = self.incoming.remote_address();
        let coordinator = match identity.filter(|identity| identity.is_current()) {
            Some(identity) => Some(authenticate(self.incoming, identity).await?),
            None => {
                self.incoming.refuse();
                None
            }
        };
        add_route(address, &self.socket);
        Ok(Caller { address, coordinator })
    }
}

async fn authenticate(incoming: quinn::Incoming, identity: &Identity) -> Result<u64, LinkError> {
    let address = incoming.remote_address();
    let failed = |reason: String| LinkError::Connect { address, reason };
    // The certificate may have been renewed since the port was opened.
    let connecting = incoming
        .accept_with(server_config(Some(identity))?.into())
        .map_err(|error| failed(error.to_string()))?;
    let connection = tokio::time::timeout(limits::QUIC_HANDSHAKE_TIMEOUT, connecting)
        .await
        .map_err(|_| LinkError::NoAnswer(address))?
        .map_err(|error| failed(error.to_string()))?;
    let peer = tls::peer(&connection, identity.cluster());
    farewell::close(&connection, 0, b"done");
    let role = peer?.role;
    role.coordinator().ok_or_else(|| failed(format!("{role} may not do this")))
}

fn server_config(identity: Option<&Identity>) -> Result<quinn::ServerConfig, LinkError> {
    match identity {
        Some(identity) => tls::server_config(identity, Purpose::DialBack.protocols(u16::MAX)),
        None => tls::refusing_server_config(),
    }
}
