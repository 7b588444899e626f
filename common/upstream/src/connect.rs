//! Opens connections to one server: TCP, a proxy's tunnel, and TLS with the certificate checked.

use std::error::Error;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::task::{Context, Poll};

use hyper::Uri;
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::legacy::connect::{Connected, Connection, HttpConnector};
use hyper_util::client::proxy::matcher::Intercept;
use hyper_util::rt::TokioIo;
use pomona_common::ServerAddress;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName};
use tokio_rustls::rustls::{ClientConfig, RootCertStore, crypto};
use tower_service::Service;

use crate::error::{Phase, UpstreamError};
use crate::proxy::Proxy;
use crate::roots::trusted_roots;
use crate::timeouts::CONNECT_TIMEOUT;

pub(crate) trait Transport: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Transport for T {}

/// Set once a connection has carried a response.
#[derive(Clone, Default)]
pub(crate) struct Used(pub(crate) Arc<AtomicBool>);

impl Connection for Box<dyn Transport> {
    fn connected(&self) -> Connected {
        Connected::new().extra(Used::default())
    }
}

/// Dials the configured server, whatever URI a request has.
#[derive(Clone)]
pub(crate) struct Connector {
    origin: Uri,
    tls: Option<(TlsConnector, ServerName<'static>)>,
    proxy: Option<Intercept>,
}

impl Connector {
    pub(crate) fn new(
        address: &ServerAddress,
        authorities: Option<&[u8]>,
        proxy: &Proxy,
    ) -> Result<Self, String> {
        let invalid = |error: &dyn Error| format!("{address}: {error}");
        let origin: Uri = address.to_string().parse().map_err(|error| invalid(&error))?;
        let tls = if address.tls {
            let name = ServerName::try_from(address.host.clone()).map_err(|error| invalid(&error))?;
            Some((tls_connector(authorities)?, name))
        } else {
            None
        };
        let proxy = proxy.select(address, &origin)?;
        Ok(Self { origin, tls, proxy })
    }

    async fn dial(&self) -> Result<TcpStream, String> {
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        // Requests go out in one piece, without waiting for acknowledgements.
        tcp.set_nodelay(true);
        // Shared among a name's addresses, so that a dead one does not take all the time.
        tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
        let Some(proxy) = &self.proxy else {
            let socket = tcp.call(self.origin.clone()).await;
            return socket.map(TokioIo::into_inner).map_err(|error| root_cause(&error));
        };
        let mut tunnel = Tunnel::new(proxy.uri().clone(), tcp);
        if let Some(credentials) = proxy.basic_auth() {
            tunnel = tunnel.with_auth(credentials.clone());
        }
        let socket = tunnel.call(self.origin.clone()).await;
        socket
            .map(TokioIo::into_inner)
            .map_err(|error| format!("the proxy in HTTPS_PROXY: {}", root_cause(&error)))
    }

    async fn connect(&self) -> Result<Box<dyn Transport>, String> {
        let socket = self.dial().await?;
        let Some((tls, name)) = &self.tls else {
            return Ok(Box::new(socket));
        };
        let stream = tls.connect(name.clone(), socket).await;
        Ok(Box::new(stream.map_err(|error| error.to_string())?))
    }
}

impl Service<Uri> for Connector {
    type Response = TokioIo<Box<dyn Transport>>;
    type Error = UpstreamError;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, UpstreamError>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), UpstreamError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        let connector = self.clone();
        Box::pin(async move {
            match timeout(CONNECT_TIMEOUT, connector.connect()).await {
                Ok(stream) => stream.map(TokioIo::new).map_err(UpstreamError::Unreachable),
                Err(_) => Err(UpstreamError::Silent(Phase::Connect)),
            }
        })
    }
}

fn root_cause(mut error: &(dyn Error + 'static)) -> String {
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}

/// Trusts the usual authorities, and those of a file.
///
/// # Errors
/// The file holds no certificate.
fn tls_connector(more_authorities: Option<&[u8]>) -> Result<TlsConnector, String> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(trusted_roots());
    if let Some(pem) = more_authorities {
        let mut added = 0;
        for certificate in CertificateDer::pem_slice_iter(pem) {
            let certificate = certificate.map_err(|error| error.to_string())?;
            roots.add(certificate).map_err(|error| error.to_string())?;
            added += 1;
        }
        if added == 0 {
            return Err("it contains no PEM certificate".to_owned());
        }
    }

    #[expect(deprecated, reason = "post-quantum key exchange would need aws-lc")]
    let provider = Arc::new(crypto::ring::default_provider());
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?
        .with_root_certificates(roots)
        .with_no_client_auth();
    Ok(TlsConnector::from(Arc::new(config)))
}
