//! The certificate of the node's endpoint.

use std::path::PathBuf;
use std::sync::Arc;

use pomona_admin::Client;
use pomona_admin::tls::{CERTIFY, CertificateRequest};
use pomona_cluster_config::{Config, HttpEndpoint, TlsRecord, TlsSource};
use pomona_common::NodeId;
use pomona_link::Authority;
use pomona_link::https::{Tls, TlsError};

const NO_CLUSTER: &str =
    "this machine is in no cluster; join one, or set tls.certificate and tls.key instead of tls.issuer";
const NO_CLUSTER_ANY_MORE: &str = "this endpoint served TLS, and its machine is in no cluster; join one, set tls.certificate and tls.key, or allow plain HTTP with `pomona listen --http --no-tls`";

/// The file with the certificate that a coordinator issued. It is deleted with the membership.
pub fn issued_certificate(config: &Config) -> PathBuf {
    config.state_folder().membership().join("https.pem")
}

/// The port of the node's endpoint, if that serves plain HTTP to the network.
pub(crate) fn plain_port(config: &Config) -> Option<u16> {
    let is_plain = !config.node_http.ip().is_loopback() && config.tls.source_of(HttpEndpoint::Node).is_none();
    is_plain.then(|| config.node_http.port())
}

/// `authority` is there on a coordinator's machine, and `machine` is that machine's name.
pub(crate) fn start(
    config: &Config,
    authority: Option<Arc<Authority>>,
    node: NodeId,
    machine: String,
) -> Result<Option<Tls>, TlsError> {
    let Some(source) = config.tls.source_of(HttpEndpoint::Node) else {
        return Ok(None);
    };
    if let Some(notice) = config.tls_notice(HttpEndpoint::Node) {
        tracing::warn!("{notice}");
    }
    let is_configured = config.tls.configured().is_some();
    let files = match source {
        TlsSource::Files { certificate, key } => Some(Tls::from_files(certificate, key)),
        TlsSource::Cluster => None,
    };
    let files = match files.transpose() {
        Err(error) if !is_configured => {
            tracing::warn!(%error, "the earlier certificate is unusable: the node's endpoint needs the cluster's");
            None
        }
        files => files?,
    };
    let is_member = config.state_folder().has_joined();
    let is_default = !is_configured && config.tls.record(HttpEndpoint::Node) == Some(&TlsRecord::Default);
    let tls = match (files, authority) {
        (Some(tls), _) => tls,
        (None, Some(authority)) => Tls::from_authority(authority, pomona_probe::certified_names(&machine))?,
        // Without a certificate the network gets no answer, and this machine's own clients still do.
        (None, None) if is_member || is_default => from_coordinator(config, node),
        (None, None) if is_configured => return Err(TlsError::NotIssued(NO_CLUSTER.into())),
        (None, None) if config.node_http.ip().is_loopback() => {
            tracing::warn!("this machine is in no cluster: its endpoint on loopback has no TLS for now");
            return Ok(None);
        }
        (None, None) => return Err(TlsError::NotIssued(NO_CLUSTER_ANY_MORE.into())),
    };
    if let Err(error) = config.record_tls(HttpEndpoint::Node) {
        tracing::warn!(%error, "cannot record that TLS is on: a start without the setting would serve plain HTTP");
    }
    Ok(Some(tls))
}

fn from_coordinator(config: &Config, node: NodeId) -> Tls {
    // The node's own socket forwards the call to a live coordinator.
    let client = Client::new(config.state_folder().admin_socket(), "");
    let request = move |public_key: Vec<u8>| certify(client.clone(), node, public_key);
    Tls::from_coordinator(issued_certificate(config), request)
}

async fn certify(client: Client, node: NodeId, public_key: Vec<u8>) -> Result<String, String> {
    let (path, request) = (CERTIFY.path([&node]), CertificateRequest { public_key });
    let reply = client.call_path(&CERTIFY, &path, &request).await;
    Ok(reply.map_err(|error| error.to_string())?.value.certificates)
}
