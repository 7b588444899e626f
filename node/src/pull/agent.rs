//! The HTTP client of downloads: its routes, redirects, trusted authorities and timeouts.

use std::collections::BTreeMap;
use std::sync::{Once, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use pomona_upstream::trusted_roots;
use ureq::http::{Response, Uri};
use ureq::tls::{Certificate, RootCerts, TlsConfig};
use ureq::{Body, ProxyProtocol};

use super::proxies::{NamedProxy, Proxies};

const TIMEOUT: Option<Duration> = Some(Duration::from_secs(30));
const MAX_REDIRECTS: usize = 10;
/// Connections of one download. A CDN or a long line limits each to a fraction of a gigabit.
pub(super) const CONNECTIONS: usize = 4;
pub(super) const CHECK_NETWORK: &str = "check the network and HF_ENDPOINT or PIP_INDEX_URL";
/// ureq's words for a proxy that refuses a login. Repeating a wrong password can lock the user's account.
pub(super) const LOGIN_REFUSED: &str = "proxy server responded 407";

/// A request that got no response.
#[derive(Debug, Clone)]
pub(super) struct Failure {
    pub(super) problem: String,
    pub(super) advice: &'static str,
    pub(super) kind: FailureKind,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum FailureKind {
    Timeout,
    /// Only another setting helps.
    Lasting,
    Other,
}

impl Failure {
    fn of(error: &ureq::Error, route: Option<&NamedProxy>) -> Self {
        let (problem, advice) = match route {
            None => (error.to_string(), CHECK_NETWORK),
            Some(named) => {
                (format!("{error}, through {named}"), "check that proxy or list the host in NO_PROXY")
            }
        };
        // rustls's error arrives wrapped in several ways.
        let (advice, kind) = match error {
            _ if problem.contains("UnknownIssuer") => (
                "name the CA certificate of that server or of your network's proxy in SSL_CERT_FILE, or trust it in the System keychain and restart Pomona",
                FailureKind::Lasting,
            ),
            _ if problem.contains(LOGIN_REFUSED) => {
                ("correct the user and password in that proxy's URL", FailureKind::Lasting)
            }
            ureq::Error::Timeout(_) => (advice, FailureKind::Timeout),
            _ => (advice, FailureKind::Other),
        };
        Self { problem, advice, kind }
    }
}

pub(super) struct Agent {
    proxies: Proxies,
    tls: OnceLock<TlsConfig>,
    /// Pools of connections by their proxy's variable, if any, and by whether they speak TLS.
    pools: Mutex<BTreeMap<(Option<&'static str>, bool), ureq::Agent>>,
    /// Proxies that have refused their login, by their variables. They are not asked again.
    refusals: Mutex<BTreeMap<&'static str, Failure>>,
}

impl Agent {
    pub(super) fn new(variable: &dyn Fn(&str) -> Option<String>) -> Self {
        static WARNING: Once = Once::new();
        let proxies = Proxies::from_environment(variable);
        if let Some(name) = proxies.invalid.first() {
            WARNING.call_once(|| tracing::warn!("{name} is not the URL of a proxy, and is ignored"));
        }
        Self { proxies, tls: OnceLock::new(), pools: Mutex::default(), refusals: Mutex::default() }
    }

    /// Follows redirects itself, because each host has its own route.
    pub(super) fn get(
        &self,
        url: &str,
        mut token: Option<&str>,
        headers: &[(&str, &str)],
    ) -> Result<Response<Body>, Failure> {
        let invalid = || Failure::of(&ureq::Error::BadUri("not an HTTP address".to_owned()), None);
        let mut uri: Uri = url.parse().map_err(|_| invalid())?;
        for _ in 0..=MAX_REDIRECTS {
            let response = self.get_once(&uri, token, headers)?;
            let location = response.headers().get("location");
            let Some(location) = location.filter(|_| response.status().is_redirection()) else {
                return Ok(response);
            };
            let location = String::from_utf8_lossy(location.as_bytes());
            let next = redirected(&uri, &location).ok_or_else(invalid)?;
            // The hub redirects renamed models on its own host, and files to others, which are not to have the token.
            let is_as_secure = next.scheme() == uri.scheme() || next.scheme_str() == Some("https");
            token = token.filter(|_| next.host() == uri.host() && is_as_secure);
            uri = next;
        }
        Err(Failure::of(&ureq::Error::TooManyRedirects, None))
    }

    fn get_once(
        &self,
        uri: &Uri,
        token: Option<&str>,
        headers: &[(&str, &str)],
    ) -> Result<Response<Body>, Failure> {
        let route = self.proxies.route(uri);
        if let Some(refusal) = route.and_then(|named| self.refusals.lock().get(named.variable).cloned()) {
            return Err(refusal);
        }

        let mut request = self.pool(route, uri)?.get(uri);
        if let Some(token) = token {
            request = request.header("authorization", format!("Bearer {token}"));
        }
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        request.call().map_err(|error| self.note_failure(&error, route))
    }

    fn note_failure(&self, error: &ureq::Error, route: Option<&NamedProxy>) -> Failure {
        let failure = Failure::of(error, route);
        if let Some(named) = route.filter(|_| failure.problem.contains(LOGIN_REFUSED)) {
            self.refusals.lock().insert(named.variable, failure.clone());
        }
        failure
    }

    fn tls(&self) -> &TlsConfig {
        self.tls.get_or_init(|| {
            let roots: RootCerts =
                trusted_roots().iter().map(|root| Certificate::from_der(root).to_owned()).into();
            TlsConfig::builder()
                .unversioned_rustls_crypto_provider(pomona_link::crypto_provider())
                .root_certs(roots)
                .build()
        })
    }

    fn pool(&self, route: Option<&NamedProxy>, server: &Uri) -> Result<ureq::Agent, Failure> {
        if let Some(named) = route.filter(|named| named.is_socks()) {
            return Err(Failure {
                problem: format!("{named} speaks SOCKS, which is not supported"),
                advice: "name an HTTP proxy there or list the host in NO_PROXY",
                kind: FailureKind::Lasting,
            });
        }
        let has_tls = server.scheme_str() == Some("https")
            || route.is_some_and(|named| named.proxy.protocol() == ProxyProtocol::Https);
        let build = || {
            let config = ureq::Agent::config_builder()
                .tls_config(if has_tls { self.tls().clone() } else { TlsConfig::default() })
                .proxy(route.map(|named| named.proxy.clone()))
                .timeout_connect(TIMEOUT)
                .timeout_recv_response(TIMEOUT)
                .timeout_per_read(TIMEOUT)
                .http_status_as_error(false)
                .max_redirects(0)
                .max_idle_connections_per_host(CONNECTIONS)
                .user_agent(concat!("pomona/", env!("CARGO_PKG_VERSION")));
            config.build().into()
        };
        let mut pools = self.pools.lock();
        Ok(pools.entry((route.map(|named| named.variable), has_tls)).or_insert_with(build).clone())
    }
}

/// Resolves a `Location`. An absolute one stays as it is written, since it may be signed.
fn redirected(from: &Uri, location: &str) -> Option<Uri> {
    let absolute = location.parse::<Uri>().ok().filter(|uri| uri.scheme().is_some());
    absolute.or_else(|| {
        let joined = url::Url::parse(&from.to_string()).ok()?.join(location).ok()?;
        joined.as_str().parse().ok()
    })
}

#[cfg(test)]
mod tests;
