//! The address of a machine that coordinators dial.

use std::net::{Ipv6Addr, SocketAddr};

use pomona_common::{HostPort, InvalidHostPort};
use pomona_link::dial_back::DEFAULT_PORT;

/// Parses `HOST` or `HOST:PORT` of a machine that is dialled. As in `ssh`, an IPv6 address needs no brackets.
pub(crate) fn parse_dial_address(text: &str) -> Result<HostPort, InvalidHostPort> {
    match text.parse::<Ipv6Addr>() {
        Ok(ip) => Ok(SocketAddr::from((ip, DEFAULT_PORT)).into()),
        Err(_) => HostPort::parse(text, DEFAULT_PORT),
    }
}
