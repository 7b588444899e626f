//! A UDP port that accepts and opens sessions.

use std::net::SocketAddr;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use pomona_common::limits;
use quinn::VarInt;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::dial::{client_socket, open};
use crate::error::LinkError;
use crate::identity::Identity;
use crate::join::Joining;
use crate::purpose::Purpose;
use crate::renew::Renewing;
use crate::reset::{ResetKey, server_socket};
use crate::session::Session;
use crate::{farewell, tls};

pub struct Endpoint {
    inner: quinn::Endpoint,
    identity: Mutex<Identity>,
    serves: bool,
    newest: u16,
    /// One permit a handshake under way.
    handshakes: Arc<Semaphore>,
}

impl Endpoint {
    /// Opens a port that accepts sessions and can dial from it.
    ///
    /// # Errors
    /// The port is taken, or the identity is unusable.
    pub fn server(address: SocketAddr, identity: Identity) -> Result<Self, LinkError> {
        Self::serve(address, identity, None)
    }

    /// As [`Endpoint::server`], for a fixed port: after a restart it ends its former sessions at once.
    ///
    /// # Errors
    /// As that.
    pub fn server_with_resets(
        address: SocketAddr,
        identity: Identity,
        key: ResetKey,
    ) -> Result<Self, LinkError> {
        Self::serve(address, identity, Some(key))
    }

    fn serve(address: SocketAddr, identity: Identity, key: Option<ResetKey>) -> Result<Self, LinkError> {
        let inner = server_socket(address, server_config(&identity, u16::MAX)?, key)?;
        Ok(Self {
            inner,
            identity: Mutex::new(identity),
            serves: true,
            newest: u16::MAX,
            handshakes: Arc::new(Semaphore::new(limits::QUIC_HANDSHAKES)),
        })
    }

    /// Opens a port that only dials.
    ///
    /// # Errors
    /// No port is free.
    pub fn client(address: SocketAddr, identity: Identity) -> Result<Self, LinkError> {
        let inner = client_socket(address)?;
        Ok(Self {
            inner,
            identity: Mutex::new(identity),
            serves: false,
            newest: u16::MAX,
            handshakes: Arc::new(Semaphore::new(limits::QUIC_HANDSHAKES)),
        })
    }

    /// Speaks no newer version of a protocol than this, so that tests can stand in for an outdated program.
    ///
    /// # Errors
    /// The identity is unusable.
    pub fn speak_at_most(mut self, newest: u16) -> Result<Self, LinkError> {
        self.newest = newest;
        if self.serves {
            let config = server_config(&self.lock(), newest)?;
            self.inner.set_server_config(Some(config));
        }
        Ok(self)
    }

    /// Uses a fresh certificate from now on; sessions that are open stay open.
    ///
    /// # Errors
    /// The identity is unusable.
    pub fn renew(&self, identity: Identity) -> Result<(), LinkError> {
        if self.serves {
            let config = server_config(&identity, self.newest)?;
            self.inner.set_server_config(Some(config));
        }
        *self.lock() = identity;
        Ok(())
    }

    /// Moves to another address. Sessions stay open if their peers still reach it there.
    ///
    /// # Errors
    /// The address cannot be bound; the endpoint then returns to its former one.
    pub async fn rebind(&self, address: SocketAddr) -> Result<(), LinkError> {
        let former = self.local_address()?;
        let failed = |source| LinkError::Bind { address, source };
        // A wildcard address conflicts with the present one, which quinn lets go only after two rebinds.
        for _ in 0..2 {
            let parked = std::net::UdpSocket::bind((former.ip(), 0)).map_err(failed)?;
            self.inner.rebind(parked).map_err(failed)?;
        }
        let moved = self.bind_when_free(address).await;
        if moved.is_err() {
            let address = former;
            let returned = self.bind_when_free(address).await;
            returned.map_err(|source| LinkError::Bind { address, source })?;
        }
        moved.map_err(failed)
    }

    /// Each connection's task holds the old socket until it has run once more.
    async fn bind_when_free(&self, address: SocketAddr) -> std::io::Result<()> {
        const ATTEMPTS: u32 = 100;
        const RETRY_DELAY: std::time::Duration = std::time::Duration::from_millis(10);
        for _ in 1..ATTEMPTS {
            match std::net::UdpSocket::bind(address) {
                Err(error) if error.kind() == std::io::ErrorKind::AddrInUse => {
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                bound => return self.inner.rebind(bound?),
            }
        }
        self.inner.rebind(std::net::UdpSocket::bind(address)?)
    }

    /// The address it is bound to.
    ///
    /// # Errors
    /// The socket is gone.
    pub fn local_address(&self) -> Result<SocketAddr, LinkError> {
        self.inner.local_addr().map_err(|error| LinkError::Closed(error.to_string()))
    }

    /// Opens a session with the coordinator at `address`, or for weights and dial-backs with the node there.
    ///
    /// # Errors
    /// No answer in time, or no certificate of the right kind from this cluster.
    pub async fn dial(&self, address: SocketAddr, purpose: Purpose) -> Result<Session, LinkError> {
        let identity = self.lock().clone();
        open(&self.inner, (&identity, self.newest), address, purpose).await
    }

    /// The next incoming connection; `None` once closed. Callers run its handshake in tasks of their own: see
    /// [`Incoming::finish`].
    pub async fn accept(&self) -> Option<Incoming> {
        loop {
            let incoming = self.inner.accept().await?;
            let busy = self.handshakes.available_permits() <= limits::QUIC_HANDSHAKES / 2;
            if busy && !incoming.remote_address_validated() && incoming.may_retry() {
                // The client comes back with proof of its address.
                let _ = incoming.retry();
                continue;
            }
            let Ok(permit) = self.handshakes.clone().try_acquire_owned() else {
                incoming.refuse();
                continue;
            };
            let identity = self.lock().clone();
            return Some(Incoming { incoming, identity, _permit: permit });
        }
    }

    /// Ends all sessions and closes the port.
    pub async fn close(&self) {
        self.inner.close(VarInt::from_u32(0), b"shutting down");
        let _ = tokio::time::timeout(limits::QUIC_HANDSHAKE_TIMEOUT, self.inner.wait_idle()).await;
    }

    fn lock(&self) -> MutexGuard<'_, Identity> {
        self.identity.lock()
    }
}

pub enum Accepted {
    /// A member of the cluster, for a purpose that its role admits.
    Session(Session),
    /// A machine that wants to become one.
    Joining(Joining),
    /// A node with an expired certificate.
    Renewing(Renewing),
}

/// A handshake that has begun.
pub struct Incoming {
    incoming: quinn::Incoming,
    identity: Identity,
    _permit: OwnedSemaphorePermit,
}

impl Incoming {
    /// Finishes the handshake and checks that the peer may do what it came for.
    ///
    /// # Errors
    /// It may not, or is too slow.
    pub async fn finish(self) -> Result<Accepted, LinkError> {
        let address = self.incoming.remote_address();
        let failed = |reason: String| LinkError::Connect { address, reason };
        let connecting = self.incoming.accept().map_err(|error| failed(error.to_string()))?;
        let connection = tokio::time::timeout(limits::QUIC_HANDSHAKE_TIMEOUT, connecting)
            .await
            .map_err(|_| failed("the handshake timed out".to_owned()))?
            .map_err(|error| failed(error.to_string()))?;
        let refused = |connection: &quinn::Connection, why: String| {
            farewell::close(connection, 1, b"identity");
            failed(why)
        };
        let agreed = tls::negotiated(&connection);
        let purpose = agreed.map(|(purpose, _)| purpose);
        if let Some(Purpose::Join | Purpose::Renew) = purpose {
            // Members have no need to join, and a certificate would mean nothing here.
            return match connection.peer_identity() {
                Some(_) => {
                    Err(refused(&connection, "the peer is already a member, so it cannot join".to_owned()))
                }
                None if purpose == Some(Purpose::Join) => Ok(Accepted::Joining(Joining::new(connection))),
                None => Ok(Accepted::Renewing(Renewing::new(connection, self.identity))),
            };
        }
        let peer = match tls::peer(&connection, self.identity.cluster()) {
            Ok(peer) => peer,
            Err(error) => return Err(refused(&connection, error.to_string())),
        };
        let Some((purpose, version)) = agreed.filter(|(purpose, _)| purpose.admits(peer.role)) else {
            return Err(refused(&connection, format!("{} may not do this", peer.role)));
        };
        purpose.check_version(version, &connection, peer.role)?;
        Ok(Accepted::Session(Session::new(connection, peer, purpose, version)))
    }
}

fn server_config(identity: &Identity, newest: u16) -> Result<quinn::ServerConfig, LinkError> {
    let purposes = Purpose::of_server(identity.role()).iter();
    let protocols = purposes.flat_map(|purpose| purpose.protocols(newest));
    tls::server_config(identity, protocols.collect())
}
