//! The `[tls]` section: where the HTTP endpoints get their certificate.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::str::FromStr;

/// Settings for both endpoints of a machine.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TlsConfig {
    pub(crate) certificate: Option<PathBuf>,
    pub(crate) key: Option<PathBuf>,
    pub(crate) issuer: Issuer,
    pub(crate) records: BTreeMap<HttpEndpoint, TlsRecord>,
}

/// One of a machine's two HTTP endpoints.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum HttpEndpoint {
    Coordinator,
    Node,
}

impl HttpEndpoint {
    pub const ALL: [Self; 2] = [Self::Coordinator, Self::Node];

    pub(crate) fn part(self) -> &'static str {
        match self {
            Self::Coordinator => "coordinator",
            Self::Node => "node",
        }
    }
}

/// The TLS that an endpoint keeps when the configuration has none.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TlsRecord {
    /// The cluster's certificate, because the endpoint is on the network. It is not stored.
    Default,
    /// The cluster's certificate, by `pomona listen --http`.
    Chosen,
    /// The cluster's certificate, by an earlier configuration.
    Cluster,
    Files {
        certificate: PathBuf,
        key: PathBuf,
    },
}

impl TlsRecord {
    pub(crate) fn files(certificate: &Path, key: &Path) -> Self {
        Self::Files { certificate: certificate.to_owned(), key: key.to_owned() }
    }

    fn source(&self) -> TlsSource<'_> {
        match self {
            Self::Default | Self::Chosen | Self::Cluster => TlsSource::Cluster,
            Self::Files { certificate, key } => TlsSource::Files { certificate, key },
        }
    }
}

/// The origin of the endpoints' certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TlsSource<'a> {
    Files { certificate: &'a Path, key: &'a Path },
    Cluster,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Issuer {
    #[default]
    None,
    Cluster,
}

impl FromStr for Issuer {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        match text {
            "none" => Ok(Self::None),
            "cluster" => Ok(Self::Cluster),
            _ => Err(()),
        }
    }
}

impl TlsConfig {
    /// The coordinator's source, or else the node's; `None` if neither serves TLS.
    pub fn source(&self) -> Option<TlsSource<'_>> {
        HttpEndpoint::ALL.into_iter().find_map(|endpoint| self.source_of(endpoint))
    }

    /// The configured source, or else the endpoint's recorded one.
    pub fn source_of(&self, endpoint: HttpEndpoint) -> Option<TlsSource<'_>> {
        self.configured().or_else(|| self.record(endpoint).map(TlsRecord::source))
    }

    pub fn record(&self, endpoint: HttpEndpoint) -> Option<&TlsRecord> {
        self.records.get(&endpoint)
    }

    /// The source that file and variables name.
    pub fn configured(&self) -> Option<TlsSource<'_>> {
        match (&self.certificate, &self.key) {
            (Some(certificate), Some(key)) => Some(TlsSource::Files { certificate, key }),
            _ => (self.issuer == Issuer::Cluster).then_some(TlsSource::Cluster),
        }
    }

    pub(crate) fn problems(&self) -> Vec<String> {
        let paths: Vec<_> = self.certificate.iter().chain(&self.key).collect();
        let checks = [
            (
                paths.len() == 1,
                "tls.certificate and tls.key (POMONA_TLS_CERTIFICATE, POMONA_TLS_KEY): set both or neither",
            ),
            (
                !paths.is_empty() && self.issuer == Issuer::Cluster,
                "tls.issuer (POMONA_TLS_ISSUER): `cluster` excludes tls.certificate and tls.key",
            ),
            (
                paths.iter().any(|path| path.is_relative()),
                "tls.certificate and tls.key: must be absolute paths, because a service starts in another folder",
            ),
        ];
        let failed = checks.into_iter().filter(|(has_failed, _)| *has_failed);
        failed.map(|(_, problem)| problem.to_owned()).collect()
    }
}
