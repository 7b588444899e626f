//! TLS 1.3 with ring, certificates on both ends except for joining, no resumption, no early data.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use quinn::crypto::rustls::{HandshakeData, QuicClientConfig, QuicServerConfig};
use quinn::{IdleTimeout, TransportConfig, VarInt};
use rustls::client::Resumption;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::time_provider::TimeProvider;
use rustls::{ClientConfig, RootCertStore, ServerConfig};

use pomona_common::{ClusterId, KeyPrint, Line, limits};

use crate::error::LinkError;
use crate::identity::{Identity, Peer, Standing};
use crate::public_key::key_print;
use crate::purpose::Purpose;
use crate::role::Role;
use crate::timers::{DIALLER_KEEP_ALIVE, LISTENER_KEEP_ALIVE};
use crate::window::Windows;

pub(crate) fn server_config(
    identity: &Identity,
    protocols: Vec<Vec<u8>>,
) -> Result<quinn::ServerConfig, LinkError> {
    let (roots, mut chain, key) = material(identity)?;
    // A joining machine knows only the authority's key, and gets the certificate here.
    chain.push(parse(&identity.authority_pem)?);
    // Clients without a certificate may only join or renew, see `Incoming::finish`.
    let verifier = WebPkiClientVerifier::builder_with_provider(roots, provider())
        .allow_unauthenticated()
        .build()
        .map_err(tls_error)?;
    let mut tls = ServerConfig::builder_with_details(provider(), Arc::new(WallClock))
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(tls_error)?
        .with_client_cert_verifier(verifier)
        .with_single_cert(chain, key)
        .map_err(tls_error)?;
    tls.alpn_protocols = protocols;
    tls.max_early_data_size = 0;
    tls.send_tls13_tickets = 0;
    tls.session_storage = Arc::new(NoServerSessionStorage {});
    let crypto = QuicServerConfig::try_from(tls).map_err(tls_error)?;
    let mut config = quinn::ServerConfig::with_crypto(Arc::new(crypto));
    config
        .transport_config(transport(LISTENER_KEEP_ALIVE)?)
        .max_incoming(limits::QUIC_HANDSHAKES)
        .incoming_buffer_size(64 * 1024)
        .incoming_buffer_size_total(4 * 1024 * 1024)
        .migration(true);
    Ok(config)
}

/// For a port that refuses every handshake, and only reads the caller's address.
pub(crate) fn refusing_server_config() -> Result<quinn::ServerConfig, LinkError> {
    let made = rcgen::generate_simple_self_signed([]).map_err(tls_error)?;
    let key = PrivateKeyDer::Pkcs8(made.signing_key.serialize_der().into());
    quinn::ServerConfig::with_single_cert(vec![made.cert.der().clone()], key).map_err(tls_error)
}

pub(crate) fn client_config(
    identity: &Identity,
    protocols: Vec<Vec<u8>>,
) -> Result<quinn::ClientConfig, LinkError> {
    let (roots, chain, key) = material(identity)?;
    let tls = ClientConfig::builder_with_details(provider(), Arc::new(WallClock))
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(tls_error)?
        .with_root_certificates(roots)
        .with_client_auth_cert(chain, key)
        .map_err(tls_error)?;
    dialling(tls, protocols)
}

/// As [`client_config`], for tests with a verifier of their own.
#[cfg(test)]
pub(crate) fn client_config_trusting(
    identity: &Identity,
    verifier: Arc<dyn rustls::client::danger::ServerCertVerifier>,
    protocols: Vec<Vec<u8>>,
) -> Result<quinn::ClientConfig, LinkError> {
    let (_, chain, key) = material(identity)?;
    let tls = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(tls_error)?
        .dangerous()
        .with_custom_certificate_verifier(verifier)
        .with_client_auth_cert(chain, key)
        .map_err(tls_error)?;
    dialling(tls, protocols)
}

/// For a member without a valid certificate: it shows none.
pub(crate) fn renewal_config(
    identity: &Identity,
    protocols: Vec<Vec<u8>>,
) -> Result<quinn::ClientConfig, LinkError> {
    let (roots, ..) = material(identity)?;
    let tls = ClientConfig::builder_with_details(provider(), Arc::new(WallClock))
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(tls_error)?
        .with_root_certificates(roots)
        .with_no_client_auth();
    dialling(tls, protocols)
}

/// The peer with a certificate of this cluster that is valid or has expired, and the time of that expiry since 1970.
pub(crate) fn expired_peer(
    certificate_pem: &str,
    identity: &Identity,
) -> Result<(Peer, Option<Duration>), LinkError> {
    let der = parse(certificate_pem)?;
    let expired_at = expired_at(&der);

    if !is_valid_at(&der, &identity.authority_pem, expired_at.unwrap_or_else(WallClock::now)) {
        return Err(LinkError::Certificate(
            "it is not valid yet, or belongs to another cluster: check both machines' clocks, or join again"
                .into(),
        ));
    }
    Ok((named(&der, identity.cluster())?, expired_at))
}

/// The end of a certificate since 1970, if that has passed.
fn expired_at(der: &CertificateDer<'_>) -> Option<Duration> {
    let now = UnixTime::since_unix_epoch(WallClock::now());
    let usage = webpki::KeyUsage::client_auth();

    // webpki checks the dates before it looks for an issuer.
    let verdict = webpki::EndEntityCert::try_from(der)
        .and_then(|leaf| leaf.verify_for_usage(&[], &[], &[], now, usage, None, None).map(drop));
    match verdict {
        Err(webpki::Error::CertExpired { not_after, .. }) => Some(Duration::from_secs(not_after.as_secs())),
        _ => None,
    }
}

/// Whether a client's certificate comes from this authority and is good at a time since 1970.
fn is_valid_at(der: &CertificateDer<'_>, authority_pem: &str, at: Duration) -> bool {
    let verify = || -> Option<()> {
        let authority = parse(authority_pem).ok()?;
        let anchors = [webpki::anchor_from_trusted_cert(&authority).ok()?];
        let leaf = webpki::EndEntityCert::try_from(der).ok()?;
        let (at, usage) = (UnixTime::since_unix_epoch(at), webpki::KeyUsage::client_auth());
        let algorithms = provider().signature_verification_algorithms.all;
        leaf.verify_for_usage(algorithms, &anchors, &[], at, usage, None, None).ok()?;
        Some(())
    };
    verify().is_some()
}

/// Whether the peer's certificate is still valid.
pub(crate) fn peer_is_current(connection: &quinn::Connection, authority_pem: &str) -> bool {
    let chain = peer_chain(connection).unwrap_or_default();
    let leaf = chain.first();
    leaf.is_some_and(|leaf| is_valid_at(leaf, authority_pem, WallClock::now()))
}

impl Identity {
    /// Whether its certificate is valid now: an expired one opens no session.
    pub fn is_current(&self) -> bool {
        matches!(expired_peer(&self.certificate_pem, self), Ok((_, None)))
    }

    /// Whether the end of its certificate has passed. By a clock that is behind, it is neither expired nor current.
    pub fn has_expired(&self) -> bool {
        parse(&self.certificate_pem).is_ok_and(|der| expired_at(&der).is_some())
    }
}

/// For a machine without certificate: `verifier` checks the server's.
pub(crate) fn join_config(
    verifier: Arc<dyn rustls::client::danger::ServerCertVerifier>,
    protocols: Vec<Vec<u8>>,
) -> Result<quinn::ClientConfig, LinkError> {
    let tls = ClientConfig::builder_with_details(provider(), Arc::new(WallClock))
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(tls_error)?
        .dangerous()
        .with_custom_certificate_verifier(verifier)
        .with_no_client_auth();
    dialling(tls, protocols)
}

/// What every client has in common: the versions of one protocol, no resumption, no early data, our limits.
fn dialling(mut tls: ClientConfig, protocols: Vec<Vec<u8>>) -> Result<quinn::ClientConfig, LinkError> {
    tls.alpn_protocols = protocols;
    tls.resumption = Resumption::disabled();
    tls.enable_early_data = false;
    let crypto = QuicClientConfig::try_from(tls).map_err(tls_error)?;
    let mut config = quinn::ClientConfig::new(Arc::new(crypto));
    config.transport_config(transport(DIALLER_KEEP_ALIVE)?);
    Ok(config)
}

/// The authority that a coordinator showed in its chain, by its pinned key, as PEM.
pub(crate) fn authority_of(connection: &quinn::Connection, pin: KeyPrint) -> Result<String, LinkError> {
    let chain = peer_chain(connection).unwrap_or_default();
    let authority = chain
        .iter()
        .find(|certificate| key_print(certificate) == Some(pin))
        .ok_or_else(|| LinkError::Certificate("the coordinator presented no CA certificate".into()))?;
    let lines: Vec<String> = STANDARD
        .encode(authority)
        .as_bytes()
        .chunks(64)
        .map(|line| String::from_utf8_lossy(line).into_owned())
        .collect();
    Ok(format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", lines.join("\n")))
}

fn peer_chain(connection: &quinn::Connection) -> Option<Vec<CertificateDer<'static>>> {
    let identity = connection.peer_identity()?;
    identity.downcast::<Vec<CertificateDer<'static>>>().ok().map(|chain| *chain)
}

/// The purpose and protocol version that the handshake agreed on.
pub(crate) fn negotiated(connection: &quinn::Connection) -> Option<(Purpose, u16)> {
    let data = connection.handshake_data()?.downcast::<HandshakeData>().ok()?;
    Purpose::of_protocol(data.protocol.as_deref()?)
}

/// A connection's other end. Its certificate was verified by rustls; here its name is read and
/// must be of our cluster.
pub(crate) fn peer(connection: &quinn::Connection, cluster: ClusterId) -> Result<Peer, LinkError> {
    let wrong = |what: &str| LinkError::Certificate(what.to_owned());
    let chain = peer_chain(connection).ok_or_else(|| wrong("peer presented no certificate"))?;
    named(chain.first().ok_or_else(|| wrong("peer presented no certificate"))?, cluster)
}

/// The peer that a verified certificate names.
fn named(der: &CertificateDer<'_>, cluster: ClusterId) -> Result<Peer, LinkError> {
    let wrong = |what: &str| LinkError::Certificate(what.to_owned());
    let leaf = webpki::EndEntityCert::try_from(der).map_err(|_| wrong("peer certificate does not parse"))?;
    let mut names = leaf.valid_uri_names();
    let (Some(uri), None) = (names.next(), names.next()) else {
        return Err(wrong("peer certificate must have exactly one URI"));
    };
    let role = Role::from_uri(uri, cluster).ok_or_else(|| wrong("peer belongs to another cluster"))?;
    let key = key_print(der).ok_or_else(|| wrong("peer certificate does not parse"))?;
    let standing = leaf.valid_dns_names().find_map(Standing::from_dns_name);
    Ok(Peer { role, key, standing })
}

/// The process's wall clock, which a script may move.
#[derive(Debug)]
struct WallClock;

impl WallClock {
    fn now() -> Duration {
        let since = pomona_clocks::wall().duration_since(UNIX_EPOCH);
        since.unwrap_or_default()
    }
}

impl TimeProvider for WallClock {
    fn current_time(&self) -> Option<UnixTime> {
        Some(UnixTime::since_unix_epoch(Self::now()))
    }
}

type Material = (Arc<RootCertStore>, Vec<CertificateDer<'static>>, PrivateKeyDer<'static>);

fn material(identity: &Identity) -> Result<Material, LinkError> {
    let mut roots = RootCertStore::empty();
    roots.add(parse(&identity.authority_pem)?).map_err(tls_error)?;
    let chain = vec![parse(&identity.certificate_pem)?];
    let key = PrivateKeyDer::from_pem_slice(identity.key_pem.as_bytes()).map_err(tls_error)?;
    Ok((Arc::new(roots), chain, key))
}

fn parse(pem: &str) -> Result<CertificateDer<'static>, LinkError> {
    CertificateDer::from_pem_slice(pem.as_bytes()).map_err(tls_error)
}

/// ring's algorithms for rustls.
#[expect(deprecated, reason = "post-quantum key exchange would need aws-lc")]
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

/// Extra time after which QUIC ends a session that has not ended itself.
const IDLE_TIMEOUT_MARGIN: Duration = Duration::from_secs(3);

/// Every limit of quinn, set: its defaults are made for the open internet. Sessions
/// end themselves sooner, and tell the peer, which QUIC does not.
fn transport(keep_alive: Duration) -> Result<Arc<TransportConfig>, LinkError> {
    let mut config = TransportConfig::default();
    let idle = IdleTimeout::try_from(Line::Wan.silence() + IDLE_TIMEOUT_MARGIN).map_err(tls_error)?;
    config
        .max_concurrent_bidi_streams(VarInt::from_u32(limits::QUIC_BIDI_STREAMS))
        .max_concurrent_uni_streams(VarInt::from_u32(0))
        .stream_receive_window(VarInt::from_u32(limits::QUIC_STREAM_WINDOW))
        .receive_window(VarInt::from_u32(limits::QUIC_CONNECTION_WINDOW))
        .send_window(u64::from(limits::QUIC_CONNECTION_WINDOW))
        .max_idle_timeout(Some(idle))
        .keep_alive_interval(Some(keep_alive))
        .congestion_controller_factory(Arc::new(Windows::default()))
        .datagram_receive_buffer_size(None)
        .datagram_send_buffer_size(0)
        .allow_spin(false);
    Ok(Arc::new(config))
}

fn tls_error(error: impl std::fmt::Display) -> LinkError {
    LinkError::Certificate(error.to_string())
}
