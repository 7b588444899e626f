//! Arguments of `pomona node connect`, and the address of a machine that coordinators dial.

use std::net::{Ipv6Addr, SocketAddr};

use clap::Args;
use pomona_common::{HostPort, InvalidHostPort};
use pomona_link::dial_back::DEFAULT_PORT;

#[derive(Debug, Args)]
pub(crate) struct Connect {
    /// Addresses of coordinators to add: a host name or an IP address, and a port unless it is 7712.
    #[arg(value_name = "HOST:PORT", value_parser = parse_coordinator)]
    pub(crate) addresses: Vec<HostPort>,
    /// Remove an address that was given before.
    #[arg(long, value_name = "HOST:PORT", value_parser = parse_coordinator)]
    pub(crate) forget: Vec<HostPort>,
    /// Accept removed coordinators again, after one of them has replaced the lost others.
    #[arg(long)]
    pub(crate) forget_removals: bool,
}

fn parse_coordinator(text: &str) -> Result<HostPort, InvalidHostPort> {
    HostPort::parse(text, HostPort::COORDINATOR_PORT)
}

/// Parses `HOST` or `HOST:PORT` of a machine that is dialled. As in `ssh`, an IPv6 address needs no brackets.
pub(crate) fn parse_dial_address(text: &str) -> Result<HostPort, InvalidHostPort> {
    match text.parse::<Ipv6Addr>() {
        Ok(ip) => Ok(SocketAddr::from((ip, DEFAULT_PORT)).into()),
        Err(_) => HostPort::parse(text, DEFAULT_PORT),
    }
}
