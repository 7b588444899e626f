//! Selects the proxies of a download from the usual variables.

use std::fmt;

use ureq::http::Uri;
use ureq::{Proxy, ProxyProtocol};

/// A proxy and the variable that names it. It is shown without its login.
#[derive(Debug, Clone)]
pub(super) struct NamedProxy {
    pub(super) variable: &'static str,
    pub(super) proxy: Proxy,
}

impl NamedProxy {
    pub(super) fn is_socks(&self) -> bool {
        !matches!(self.proxy.protocol(), ProxyProtocol::Http | ProxyProtocol::Https)
    }
}

impl fmt::Display for NamedProxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { variable, proxy } = self;
        write!(f, "the proxy {}:{} of {variable}", proxy.host(), proxy.port())
    }
}

/// Plain HTTP takes a tunnel too: otherwise a proxy's refusal would look like the server's.
fn tunnelling(url: &str) -> Result<Proxy, ureq::Error> {
    let parsed = Proxy::new(url)?;
    let mut proxy = Proxy::builder(parsed.protocol()).host(parsed.host()).port(parsed.port());
    if let Some(username) = parsed.username() {
        proxy = proxy.username(username);
    }
    if let Some(password) = parsed.password() {
        proxy = proxy.password(password);
    }
    proxy.force_tunnel(true).build()
}

#[derive(Debug)]
pub(super) struct Proxies {
    https: Option<NamedProxy>,
    http: Option<NamedProxy>,
    all: Option<NamedProxy>,
    no_proxy: String,
    /// Variables whose values are no URLs.
    pub(super) invalid: Vec<&'static str>,
}

impl Proxies {
    pub(super) fn from_environment(variable: &dyn Fn(&str) -> Option<String>) -> Self {
        let values = |names: [&'static str; 2]| {
            let set = names.into_iter().filter_map(|name| Some((name, variable(name)?)));
            set.filter(|(_, value)| !value.trim().is_empty())
        };
        let mut invalid = Vec::new();
        let mut named = |names| {
            values(names).find_map(|(variable, value)| {
                let proxy = tunnelling(value.trim()).inspect_err(|_| invalid.push(variable));
                proxy.ok().map(|proxy| NamedProxy { variable, proxy })
            })
        };
        let no_proxy = values(["NO_PROXY", "no_proxy"]).next();
        Self {
            https: named(["HTTPS_PROXY", "https_proxy"]),
            http: named(["HTTP_PROXY", "http_proxy"]),
            all: named(["ALL_PROXY", "all_proxy"]),
            no_proxy: no_proxy.map_or_default(|(_, value)| value),
            invalid,
        }
    }

    /// Returns the proxy for a server, or `None` for a direct connection.
    pub(super) fn route(&self, server: &Uri) -> Option<&NamedProxy> {
        if pomona_upstream::bypasses_proxy(&self.no_proxy, server) {
            None
        } else if server.scheme_str() == Some("https") {
            self.own_or_all(self.https.as_ref()).or(self.http.as_ref())
        } else {
            self.own_or_all(self.http.as_ref())
        }
    }

    fn own_or_all<'a>(&'a self, own: Option<&'a NamedProxy>) -> Option<&'a NamedProxy> {
        let usable = own.filter(|named| !named.is_socks());
        usable.or(self.all.as_ref()).or(own)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the proxy's host, or `-` for a direct connection.
    fn route(variables: &str, server: &str) -> String {
        let proxies = Proxies::from_environment(&|name| {
            let mut set = variables.split(' ').filter_map(|pair| pair.split_once('='));
            set.find(|(set, _)| *set == name).map(|(_, value)| value.to_owned())
        });
        proxies.route(&server.parse().unwrap()).map_or("-", |named| named.proxy.host()).to_owned()
    }

    #[test]
    fn each_scheme_has_its_own_proxy() {
        for (variables, for_https, for_http) in [
            ("", "-", "-"),
            ("HTTPS_PROXY=http://s:1", "s", "-"),
            ("https_proxy=https://s:1 HTTPS_PROXY=", "s", "-"),
            ("http_proxy=p:1", "p", "p"),
            ("all_proxy=http://a:1", "a", "a"),
            ("HTTPS_PROXY=http://s:1 HTTP_PROXY=http://p:1", "s", "p"),
            ("HTTPS_PROXY=http://s:1 HTTP_PROXY=http://s:1", "s", "s"),
            ("ALL_PROXY=socks5://a:1 https_proxy=http://s:1 http_proxy=http://p:1", "s", "p"),
            ("HTTPS_PROXY=socks5h://s:1 ALL_PROXY=http://a:1", "a", "a"),
            ("HTTPS_PROXY=socks5h://s:1", "s", "-"),
            ("HTTPS_PROXY=ftp://s:1 HTTP_PROXY=http://p:1", "p", "p"),
        ] {
            assert_eq!(route(variables, "https://hub.test/a"), for_https, "{variables}");
            assert_eq!(route(variables, "http://hub.test/a"), for_http, "{variables}");
        }
    }

    #[test]
    fn no_proxy_applies_to_every_variable() {
        for variable in ["HTTPS_PROXY", "http_proxy", "ALL_PROXY"] {
            for (no_proxy, server) in [
                ("office.test", "https://models.office.test"),
                ("localhost,127.0.0.0/8", "http://127.0.0.1:8080"),
            ] {
                let variables = format!("{variable}=http://p:1 no_proxy={no_proxy}");
                assert_eq!(route(&variables, server), "-", "{variables}");
                assert_eq!(route(&variables, "https://hub.test"), "p", "{variables}");
            }
        }
    }
}
