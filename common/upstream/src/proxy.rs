//! Selects the proxy for a server, by `HTTPS_PROXY` and `NO_PROXY`.

use std::net::IpAddr;

use hyper::Uri;
use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use pomona_common::ServerAddress;

/// Proxy settings; the default has no proxy.
#[derive(Default)]
pub struct Proxy {
    /// Value of `HTTPS_PROXY`, which may hold a password.
    pub url: String,
    /// Value of `NO_PROXY`: domains, addresses and networks.
    pub no_proxy: String,
}

impl Proxy {
    pub fn from_env() -> Self {
        let first = |names: [&str; 2]| {
            let mut values = names.into_iter().filter_map(|name| std::env::var(name).ok());
            values.find(|value| !value.is_empty()).unwrap_or_default()
        };
        Self { url: first(["HTTPS_PROXY", "https_proxy"]), no_proxy: first(["NO_PROXY", "no_proxy"]) }
    }

    /// Loopback is never proxied, nor plain HTTP, whose keys and prompts a proxy could read. An unusable proxy is an
    /// error: the operator does not want direct connections.
    pub(crate) fn select(&self, address: &ServerAddress, origin: &Uri) -> Result<Option<Intercept>, String> {
        let is_direct = !address.tls || is_loopback(&address.host) || bypasses_proxy(&self.no_proxy, origin);
        if self.url.is_empty() || is_direct {
            return Ok(None);
        }
        let matcher = Matcher::builder().https(self.url.trim()).build_lossy();
        match matcher.intercept(origin) {
            Some(proxy) if proxy.uri().scheme_str() == Some("http") => Ok(Some(proxy)),
            _ => Err(
                "HTTPS_PROXY must be http://[USER:PASSWORD@]HOST:PORT; to bypass it, list this host in NO_PROXY".to_owned(),
            ),
        }
    }
}

/// Whether a value of `NO_PROXY` lists a server: as a domain, an address or a network, perhaps with a port, or as a
/// pattern such as `*.office.test` or `10.*`. Clouds and pulls both ask here.
pub fn bypasses_proxy(no_proxy: &str, server: &Uri) -> bool {
    let host = server.host().unwrap_or_default().to_ascii_lowercase();
    let usual_port = if server.scheme_str() == Some("https") { 443 } else { 80 };
    let port = format!(":{}", server.port_u16().unwrap_or(usual_port));
    no_proxy.to_ascii_lowercase().split(',').any(|entry| {
        let entry = entry.trim();
        // The end of a bare IPv6 address is no port.
        let without_port = entry.strip_suffix(&port).filter(|_| entry.parse::<IpAddr>().is_err());
        let entry = without_port.unwrap_or(entry);
        match (entry.strip_prefix('*'), entry.strip_suffix('*')) {
            (Some(end), _) => host.ends_with(end),
            (_, Some(start)) => host.starts_with(start),
            _ if entry.ends_with('.') => host.starts_with(entry),
            _ => {
                let matcher = Matcher::builder().all("http://proxy").no(entry).build_lossy();
                entry == host || matcher.intercept(server).is_none()
            }
        }
    })
}

fn is_loopback(host: &str) -> bool {
    match host.parse::<IpAddr>() {
        Ok(ip) => ip.to_canonical().is_loopback(),
        Err(_) => host.trim_end_matches('.').rsplit('.').next() == Some("localhost"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn select(url: &str, no_proxy: &str, tls: bool, host: &str) -> Result<Option<String>, String> {
        let address = ServerAddress { tls, host: host.into(), port: 8443, base: "/v1".into() };
        let proxy = Proxy { url: url.into(), no_proxy: no_proxy.into() };
        let selected = proxy.select(&address, &address.to_string().parse().unwrap())?;
        Ok(selected.map(|proxy| proxy.uri().to_string()))
    }

    #[test]
    fn only_https_to_other_hosts_is_proxied() {
        for (no_proxy, tls, host, is_proxied) in [
            ("", true, "api.cloud.test", true),
            ("other.test", true, "api.cloud.test", true),
            ("other.test, .cloud.test", true, "api.cloud.test", false),
            ("192.0.2.0/24", true, "192.0.2.7", false),
            ("*", true, "192.0.2.7", false),
            ("", false, "api.cloud.test", false),
            ("", true, "localhost", false),
            ("", true, "llm.localhost", false),
            ("", true, "127.0.0.2", false),
            ("", true, "::1", false),
            ("", true, "::ffff:127.0.0.1", false),
        ] {
            let expected = is_proxied.then(|| "http://proxy.test:3128/".to_owned());
            assert_eq!(select("proxy.test:3128", no_proxy, tls, host), Ok(expected), "{host}");
        }
    }

    #[test]
    fn no_proxy_has_domains_networks_ports_and_patterns() {
        for (no_proxy, listed, other) in [
            ("Office.test", "models.office.test", "backoffice.test"),
            ("a.test, .office.test,", "office.test", "hub.test"),
            ("*.office.test", "MODELS.office.test", "backoffice.test"),
            ("192.0.2.0/25", "192.0.2.7", "192.0.2.200"),
            ("192.0.2.*", "192.0.2.7", "192.0.20.7"),
            ("192.0.2.", "192.0.2.7", "192.0.20.7"),
            ("office.test:443", "models.office.test", "office.test:8443"),
            ("2001:db8::/32", "[2001:db8::1]", "[2001:db9::1]"),
            ("2001:db8::1:443", "[2001:db8::1:443]", "[2001:db8::1]"),
            ("[2001:db8::1]", "[2001:db8::1]", "[2001:db8::2]"),
        ] {
            let bypasses = |no_proxy: &str, host: &str| {
                bypasses_proxy(no_proxy, &format!("https://{host}/a").parse().unwrap())
            };
            assert!(bypasses(no_proxy, listed) && !bypasses(no_proxy, other), "{no_proxy}");
            assert!(bypasses("a.test,*", other) && !bypasses("", other), "{other}");
        }
    }

    #[test]
    fn invalid_proxy_error_redacts_the_password() {
        for url in ["socks5://me:secret@proxy.test:1080", "ftp://proxy.test", "http://me:secret@a b"] {
            let error = select(url, "", true, "cloud.test").unwrap_err();
            assert!(error.contains("HTTPS_PROXY") && !error.contains("secret"), "{error}");
            assert_eq!(select(url, "cloud.test", true, "cloud.test"), Ok(None));
        }
    }
}
