//! Dials all peers from one socket for each address family. A socket has buffers of megabytes, too much for one per
//! hint on a LAN.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use crate::dial::{client_socket, open};
use crate::error::LinkError;
use crate::identity::Identity;
use crate::purpose::Purpose;
use crate::send_probe::any_port_toward;
use crate::session::Session;

/// Failed dials in a row after which another port is used: a router may have lost its mapping of the present one. Open
/// sessions keep theirs.
const MAX_FAILED_DIALS: u32 = 16;
/// A closed session lingers for three probe timeouts, but its last frame leaves at the start of them.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Debug, Default)]
pub struct Dialler {
    v4: Mutex<Option<quinn::Endpoint>>,
    v6: Mutex<Option<quinn::Endpoint>>,
    /// Failed dials in a row.
    failed: AtomicU32,
}

impl Dialler {
    /// As [`Endpoint::dial`](crate::Endpoint::dial), with this certificate.
    ///
    /// # Errors
    /// As that, and no port is free.
    pub async fn dial(
        &self,
        address: SocketAddr,
        purpose: Purpose,
        identity: &Identity,
    ) -> Result<Session, LinkError> {
        let socket = self.socket(address)?;
        let opened = open(&socket, (identity, u16::MAX), address, purpose).await;
        match &opened {
            // For example after sleep, when the interfaces are new.
            Err(LinkError::SocketLost) => {
                self.forget(address);
                let socket = self.socket(address)?;
                return open(&socket, (identity, u16::MAX), address, purpose).await;
            }
            Err(_) if self.failed.fetch_add(1, Ordering::Relaxed) >= MAX_FAILED_DIALS => {
                self.failed.store(0, Ordering::Relaxed);
                self.forget(address);
            }
            Err(_) => {}
            Ok(_) => self.failed.store(0, Ordering::Relaxed),
        }
        opened
    }

    /// Waits until the peers of closed sessions were told. A process that exits sooner leaves them to time out.
    pub async fn flush(&self) {
        let sockets = [&self.v4, &self.v6].map(|socket| socket.lock().clone());
        let all_idle = async {
            for socket in sockets.into_iter().flatten() {
                socket.wait_idle().await;
            }
        };
        let _ = tokio::time::timeout(FLUSH_TIMEOUT, all_idle).await;
    }

    fn forget(&self, address: SocketAddr) {
        *self.socket_of_family(address).lock() = None;
    }

    fn socket_of_family(&self, address: SocketAddr) -> &Mutex<Option<quinn::Endpoint>> {
        if address.is_ipv4() { &self.v4 } else { &self.v6 }
    }

    fn socket(&self, address: SocketAddr) -> Result<quinn::Endpoint, LinkError> {
        let mut socket = self.socket_of_family(address).lock();
        if let Some(socket) = &*socket {
            return Ok(socket.clone());
        }
        let opened = client_socket(any_port_toward(address))?;
        Ok(socket.insert(opened).clone())
    }
}
