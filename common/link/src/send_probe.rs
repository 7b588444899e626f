//! Finds out whether the system refuses datagrams to an address. quinn-udp and mdns-sd only log send errors, so a
//! refusal looks like a silent peer.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};

use pomona_common::platform::is_macos;

/// A DNS query without questions, which is also too short for a QUIC packet: no receiver answers it.
const PROBE_DATAGRAM: [u8; 12] = [0; 12];

/// A datagram that the system refused. Its text is one sentence with the errno and the remedy.
#[derive(Debug, thiserror::Error)]
#[error("cannot send to {address} ({error}): {}", self.remedy())]
pub struct SendError {
    address: SocketAddr,
    error: io::Error,
    is_macos: bool,
}

impl SendError {
    pub fn errno(&self) -> Option<i32> {
        self.error.raw_os_error()
    }

    /// Whether this is the error of Local Network privacy on macOS. XNU also gives it for a neighbour that is off.
    pub fn may_be_denied(&self) -> bool {
        self.is_macos
            && self.error.kind() == io::ErrorKind::HostUnreachable
            && !self.address.ip().is_loopback()
    }

    fn remedy(&self) -> String {
        if self.may_be_denied() {
            let condition = if self.address.ip().is_multicast() {
                "this Mac is on a network"
            } else {
                "that machine is on"
            };
            return format!(
                "if {condition}, allow the app that started pomona in System Settings > Privacy & Security > Local Network; for a service, `pomona doctor` shows the remedy"
            );
        }
        match self.error.kind() {
            io::ErrorKind::PermissionDenied => "let this machine's firewall pass outgoing UDP".to_owned(),
            _ => "check the address, and this machine's network and VPN".to_owned(),
        }
    }
}

/// Any free port on any interface, for an address of this family.
pub fn any_port_toward(address: SocketAddr) -> SocketAddr {
    match address {
        SocketAddr::V4(_) => ([0, 0, 0, 0], 0).into(),
        SocketAddr::V6(_) => ([0u16; 8], 0).into(),
    }
}

/// This machine's IPv4 addresses on connected interfaces, each with the bits of its prefix. Leaves out loopback and
/// tunnels.
pub fn attached_networks() -> Vec<(Ipv4Addr, u8)> {
    let interfaces = if_addrs::get_if_addrs().unwrap_or_default().into_iter();
    let attached = interfaces.filter(|one| one.is_oper_up() && !one.is_loopback() && !one.is_p2p());
    let ipv4 = attached.filter_map(|one| match one.addr {
        if_addrs::IfAddr::V4(address) => Some((address.ip, address.prefixlen)),
        if_addrs::IfAddr::V6(_) => None,
    });
    ipv4.collect()
}

/// All addresses of this machine's working interfaces, also those of a VPN.
pub fn own_addresses() -> Vec<std::net::IpAddr> {
    let interfaces = if_addrs::get_if_addrs().unwrap_or_default();
    interfaces.iter().filter(|one| one.is_oper_up() || one.is_p2p()).map(if_addrs::Interface::ip).collect()
}

/// Sends one datagram from a new socket, without waiting. Success does not mean that it arrived.
///
/// # Errors
/// The system refuses the socket or the datagram.
pub fn probe_send(address: SocketAddr) -> Result<(), SendError> {
    let send = || {
        let socket = UdpSocket::bind(any_port_toward(address))?;
        socket.set_nonblocking(true)?;
        socket.send_to(&PROBE_DATAGRAM, address)
    };
    send().map(drop).map_err(|error| SendError { address, error, is_macos: is_macos() })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn refused(ip: [u8; 4], kind: io::ErrorKind, is_macos: bool) -> SendError {
        SendError { address: (ip, 7712).into(), error: kind.into(), is_macos }
    }

    #[test]
    fn the_probe_is_one_datagram() -> Result<(), Box<dyn std::error::Error>> {
        let peer = UdpSocket::bind("127.0.0.1:0")?;
        peer.set_read_timeout(Some(Duration::from_mins(1)))?;
        probe_send(peer.local_addr()?)?;
        assert_eq!(peer.recv(&mut [0; 64])?, PROBE_DATAGRAM.len());
        Ok(())
    }

    #[test]
    fn only_an_unreachable_host_on_a_mac_points_to_local_network_privacy() {
        use io::ErrorKind::{HostUnreachable, NetworkUnreachable, PermissionDenied};
        let (peer, group, loopback) = ([192, 0, 2, 1], [224, 0, 0, 251], [127, 0, 0, 1]);
        for (error, is_denial, remedy) in [
            (refused(peer, HostUnreachable, true), true, "if that machine is on, allow"),
            (refused(group, HostUnreachable, true), true, "if this Mac is on a network, allow"),
            (refused(loopback, HostUnreachable, true), false, "check the address"),
            (refused(peer, HostUnreachable, false), false, "check the address"),
            (refused(peer, NetworkUnreachable, true), false, "check the address"),
            (refused(peer, PermissionDenied, false), false, "firewall"),
        ] {
            let text = error.to_string();
            assert_eq!(error.may_be_denied(), is_denial, "{text}");
            assert_eq!(text.contains("Local Network"), is_denial, "{text}");
            assert!(text.contains(remedy), "{text}");
        }
    }
}
