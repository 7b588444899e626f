//! Bounded handshakes with the current certificates.

use std::io;
use std::sync::Arc;

use parking_lot::Mutex;
use pomona_common::limits;
use rustls::ServerConfig;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::Semaphore;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use super::certificates::Certificates;
use super::error::TlsError;
use crate::tls::provider;

pub(super) struct Acceptor {
    /// `None` until a new node has its first certificate.
    config: Mutex<Option<Arc<ServerConfig>>>,
    handshakes: Semaphore,
}

impl Acceptor {
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Self { config: Mutex::new(None), handshakes: Semaphore::new(limits::TLS_HANDSHAKES) })
    }

    /// Applies to new connections. The session cache is new too, so no client resumes under the old certificate.
    pub(super) fn install(&self, certificates: Certificates) -> Result<(), TlsError> {
        if certificates.expires_s().is_some_and(|end| end < pomona_clocks::wall_s()) {
            tracing::warn!("the TLS certificate has expired, so clients will refuse it");
        }
        let mut config = ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .map_err(|error| TlsError::Certificate(error.to_string()))?
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(certificates));
        config.alpn_protocols = vec![b"http/1.1".to_vec(), b"http/1.0".to_vec()];
        *self.config.lock() = Some(Arc::new(config));
        Ok(())
    }

    pub(super) async fn accept<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        socket: S,
    ) -> io::Result<TlsStream<S>> {
        let handshake = async {
            let _permit = self.handshakes.acquire().await.map_err(io::Error::other)?;
            let config = self.config.lock().clone();
            let config = config.ok_or_else(|| io::Error::other("the endpoint has no certificate yet"))?;
            TlsAcceptor::from(config).accept(socket).await
        };
        tokio::time::timeout(limits::TLS_HANDSHAKE_TIMEOUT, handshake).await?
    }
}
