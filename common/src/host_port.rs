//! A host name or IP address with a port, as a user writes it.

use std::fmt;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV6};
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// Longest name and longest label of DNS, in bytes (RFC 1035).
const MAX_NAME_BYTES: usize = 253;
const MAX_LABEL_BYTES: usize = 63;

/// A host that is not resolved, and a port. The host is a DNS name in lower case or an IP address, so it never begins
/// with `-` and has no white space or quotes. Serialised as its text.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct HostPort {
    host: String,
    port: u16,
}

/// Text that is no [`HostPort`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{text}` is not HOST:PORT: {reason}")]
pub struct InvalidHostPort {
    text: String,
    reason: &'static str,
}

impl HostPort {
    /// Default UDP port of a coordinator.
    pub const COORDINATOR_PORT: u16 = 7712;

    /// Parses `NAME`, `IPV4` or `[IPV6]`, each with an optional `:PORT`.
    ///
    /// # Errors
    /// The host or the port is malformed.
    pub fn parse(text: &str, default_port: u16) -> Result<Self, InvalidHostPort> {
        Self::read(text, Some(default_port))
    }

    /// The name or the IP address, without brackets.
    pub fn host(&self) -> &str {
        &self.host
    }

    pub fn port(&self) -> u16 {
        self.port
    }

    /// The address, if the host is an IP address; `None` for a name.
    pub fn socket_addr(&self) -> Option<SocketAddr> {
        self.to_string().parse().ok()
    }

    fn read(text: &str, default_port: Option<u16>) -> Result<Self, InvalidHostPort> {
        let invalid =
            |reason| InvalidHostPort { text: text.escape_debug().take(MAX_NAME_BYTES).collect(), reason };
        let (host, port) = split(text).map_err(invalid)?;
        let port = match port {
            None => default_port.ok_or("the port is missing"),
            Some(digits) => read_port(digits).ok_or("a port is a number from 1 to 65535"),
        };
        let port = port.map_err(invalid)?;
        Ok(Self { host, port })
    }
}

/// The checked host, and the text of the port.
fn split(text: &str) -> Result<(String, Option<&str>), &'static str> {
    if text.contains('/') {
        return Err("leave out the scheme and the path");
    }
    if let Some(rest) = text.strip_prefix('[') {
        let (ip, rest) = rest.split_once(']').ok_or("the closing bracket is missing")?;
        // As a socket address, which may have a numeric zone.
        let address: SocketAddrV6 =
            format!("[{ip}]:1").parse().map_err(|_| "the brackets hold no IPv6 address")?;
        let port = match rest {
            "" => None,
            _ => Some(rest.strip_prefix(':').ok_or("only :PORT may follow the brackets")?),
        };
        return Ok((HostPort::from(SocketAddr::V6(address)).host, port));
    }
    let (host, port) = text.split_once(':').map_or((text, None), |(host, port)| (host, Some(port)));
    if port.is_some_and(|port| port.contains(':')) {
        return Err("write an IPv6 address in brackets, as in [fd00::1]:7712");
    }
    if host.parse::<Ipv4Addr>().is_err() {
        check_name(host)?;
    }
    Ok((host.to_ascii_lowercase(), port))
}

fn check_name(name: &str) -> Result<(), &'static str> {
    let name = name.trim_suffix('.');
    if name.is_empty() {
        return Err("the host is missing");
    }
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_';
    let is_label = |label: &str| {
        (1..=MAX_LABEL_BYTES).contains(&label.len())
            && label.bytes().all(is_allowed)
            && !label.starts_with('-')
            && !label.ends_with('-')
    };
    if name.len() > MAX_NAME_BYTES || !name.split('.').all(is_label) {
        return Err("a host name is letters, digits and inner hyphens, in parts of up to 63 between dots");
    }
    // Resolvers read `10.1` as 10.0.0.1.
    let last = name.rsplit('.').next().unwrap_or(name);
    if last.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err("an IPv4 address is four numbers from 0 to 255");
    }
    Ok(())
}

fn read_port(digits: &str) -> Option<u16> {
    let port: u16 = digits.parse().ok()?;
    (port != 0 && !digits.starts_with('+')).then_some(port)
}

impl From<SocketAddr> for HostPort {
    fn from(address: SocketAddr) -> Self {
        let host = match address {
            SocketAddr::V6(v6) if v6.scope_id() != 0 => format!("{}%{}", v6.ip(), v6.scope_id()),
            SocketAddr::V4(_) | SocketAddr::V6(_) => address.ip().to_string(),
        };
        Self { host, port: address.port() }
    }
}

/// Requires the port.
impl FromStr for HostPort {
    type Err = InvalidHostPort;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Self::read(text, None)
    }
}

impl TryFrom<String> for HostPort {
    type Error = InvalidHostPort;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

impl From<HostPort> for String {
    fn from(address: HostPort) -> Self {
        address.to_string()
    }
}

impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            write!(f, "[{}]:{}", self.host, self.port)
        } else {
            write!(f, "{}:{}", self.host, self.port)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_addresses_round_trip() {
        for (text, host, shown, is_ip) in [
            ("mini", "mini", "mini:7712", false),
            ("Mini.Example.:9", "mini.example.", "mini.example.:9", false),
            ("10.0.0.1", "10.0.0.1", "10.0.0.1:7712", true),
            ("[FD00:0::1]", "fd00::1", "[fd00::1]:7712", true),
            ("[fe80::1%3]:65535", "fe80::1%3", "[fe80::1%3]:65535", true),
        ] {
            let parsed = HostPort::parse(text, 7712).unwrap();
            assert_eq!(parsed.host(), host);
            assert_eq!(parsed.to_string(), shown);
            assert_eq!(parsed.socket_addr().is_some(), is_ip, "{text}");
            assert_eq!(shown.parse(), Ok(parsed));
        }
    }

    #[test]
    fn malformed_text_is_refused_with_its_reason() {
        let long = "a".repeat(64);
        for (text, reason) in [
            ("", "host is missing"),
            (":7712", "host is missing"),
            ("mini:", "1 to 65535"),
            ("mini:0", "1 to 65535"),
            ("mini:+1", "1 to 65535"),
            ("mini:65536", "1 to 65535"),
            ("http://mini", "scheme"),
            ("fd00::1", "in brackets"),
            ("[fd00::1", "closing bracket"),
            ("[mini]", "no IPv6"),
            ("[::1]7712", "may follow"),
            ("10.1", "four numbers"),
            ("10.0.0.256", "four numbers"),
            ("-mini", "host name"),
            ("a b", "host name"),
            ("a\nb", "host name"),
            ("a..b", "host name"),
            ("me@mini", "host name"),
            (long.as_str(), "host name"),
        ] {
            let error = HostPort::parse(text, 7712).unwrap_err().to_string();
            assert!(error.contains(reason) && !error.contains('\n'), "{error}");
        }
        assert!("mini".parse::<HostPort>().is_err());
    }
}
