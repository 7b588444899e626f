//! The address at which other machines reach this one.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};

/// Address that other machines can dial. If `listens` covers all interfaces, it is that of the interface for packets to
/// `toward`, or for the default route without one. Nothing is sent.
pub(crate) fn reachable(listens: SocketAddr, toward: Option<IpAddr>) -> SocketAddr {
    if !listens.ip().is_unspecified() {
        return listens;
    }
    // 192.0.2.0/24 is reserved for documentation, so the default route applies.
    let toward = toward.unwrap_or(Ipv4Addr::new(192, 0, 2, 1).into());
    let from: IpAddr = match toward {
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => std::net::Ipv6Addr::UNSPECIFIED.into(),
    };
    let local = UdpSocket::bind((from, 0))
        .and_then(|socket| socket.connect((toward, 9)).and_then(|()| socket.local_addr()));
    let ip = local.ok().map(|address| address.ip()).or_else(first_interface);
    SocketAddr::new(ip.unwrap_or(Ipv4Addr::LOCALHOST.into()), listens.port())
}

/// For networks without a default route, such as a switch of their own.
fn first_interface() -> Option<IpAddr> {
    let mut addresses = if_addrs::get_if_addrs().ok()?.into_iter().map(|interface| interface.ip());
    addresses.find(|ip| ip.is_ipv4() && !ip.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn explicit_address_is_kept_and_wildcard_uses_the_route() {
        let chosen = SocketAddr::from(([10, 1, 2, 3], 7712));
        assert_eq!(reachable(chosen, None), chosen);
        let every = SocketAddr::from(([0, 0, 0, 0], 7712));
        let loopback = IpAddr::V4(Ipv4Addr::LOCALHOST);
        assert_eq!(reachable(every, Some(loopback)), SocketAddr::new(loopback, 7712));
    }
}
