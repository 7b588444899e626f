//! An endpoint of another machine, which `--url` names.

use std::io::Read;
use std::path::Path;

use anyhow::{Context, anyhow, ensure};
use pomona_admin::tools::API_KEY_VARIABLE;
use pomona_cluster_config::Config;
use pomona_common::limits;
use ureq::tls::{Certificate, PemItem, RootCerts, TlsConfig, parse_pem};

use super::{Endpoint, agent};
use crate::arguments::Remote;
use crate::host::part::Part;

impl Endpoint {
    /// `None` without a URL.
    pub(crate) fn remote(config: &Config, remote: &Remote) -> anyhow::Result<Option<Self>> {
        let Some(origin) = remote.url() else {
            return Ok(None);
        };
        let tls = match &remote.cacert {
            Some(file) => trusting(roots(file)?),
            None => usual_tls(origin),
        };
        Ok(Some(Self {
            agent: agent(tls),
            base: format!("{origin}/v1"),
            key: std::env::var(API_KEY_VARIABLE).ok().filter(|key| !key.is_empty()),
            // Unlike this machine's node, it has no admin API here to ask.
            server: Part::Coordinator,
            config: config.clone(),
            is_remote: true,
        }))
    }

    pub(crate) fn is_remote(&self) -> bool {
        self.is_remote
    }

    pub(super) fn remote_failure(&self, error: &ureq::Error) -> anyhow::Error {
        let (origin, cause) = (self.origin(), error.to_string());
        // The TLS library's errors arrive as I/O errors, and only their text tells them apart.
        let remedy = if cause.contains("UnknownIssuer") || cause.contains("BadSignature") {
            "give the certificate of its authority with `--cacert FILE`: your company's, or the cluster's root, which \
             its operator prints with `pomona tls root`"
        } else if cause.contains("InvalidContentType") {
            return anyhow!(
                "{origin} answers without TLS: use http:// in the URL, or ask its operator to turn TLS on"
            );
        } else if cause.contains("certificate") {
            "use a name or address that its certificate covers, and check this machine's clock"
        } else {
            "check the URL, and ask its operator whether `pomona status` shows it as `The team`"
        };
        anyhow!("cannot reach {origin} ({cause}): {remedy}")
    }
}

/// The usual roots, which are read only for a URL with TLS.
pub(crate) fn usual_tls(url: &str) -> TlsConfig {
    if url.starts_with("http:") { TlsConfig::default() } else { trusting(usual_roots()) }
}

fn trusting(roots: RootCerts) -> TlsConfig {
    TlsConfig::builder()
        .unversioned_rustls_crypto_provider(pomona_link::crypto_provider())
        .root_certs(roots)
        .build()
}

fn usual_roots() -> RootCerts {
    pomona_upstream::trusted_roots().iter().map(|root| Certificate::from_der(root).to_owned()).into()
}

/// Only the file's authorities.
fn roots(file: &Path) -> anyhow::Result<RootCerts> {
    let mut pem = Vec::new();
    let read =
        std::fs::File::open(file).and_then(|file| file.take(limits::TLS_FILE_BYTES).read_to_end(&mut pem));
    read.with_context(|| format!("cannot read the root certificate {}", file.display()))?;
    let certificates: Vec<_> = parse_pem(&pem)
        .map_while(Result::ok)
        .filter_map(|item| match item {
            PemItem::Certificate(certificate) => Some(certificate),
            _ => None,
        })
        .collect();
    ensure!(
        !certificates.is_empty(),
        "{} has no certificate: give the file that `pomona tls root` prints, or that the dashboard offers",
        file.display()
    );
    Ok(RootCerts::new_with_certs(&certificates))
}
