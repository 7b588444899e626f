//! Finds the address from which a peer replies. A Mac with Ethernet and Wi-Fi in one subnet replies from its primary
//! IPv4 address, whichever was dialled, and a QUIC client drops such packets. quinn-udp 0.5 sets the source with
//! `IP_RECVDSTADDR`, which XNU ignores; this can go once no supported release does that.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use tokio::net::UdpSocket;

use crate::send_probe::any_port_toward;

/// A handshake on a LAN has ended by then.
const PROBE_DELAY: Duration = Duration::from_millis(500);
/// Servers ignore shorter datagrams (RFC 9000, 5.2.2).
const PROBE_BYTES: usize = 1200;
/// A long header with a reserved version, which every server answers with a Version Negotiation (RFC 9000, 6.3).
const HEADER: [u8; 5] = [0xc0, 0x1a, 0x2a, 0x3a, 0x4a];
const ID_BYTES: u8 = 8;

/// Returns the address that answers in place of `dialled`, and never returns if there is none. It is only a hint: the
/// handshake with it checks the certificate.
pub(crate) async fn other_than(dialled: SocketAddr) -> SocketAddr {
    if dialled.is_ipv4() && dialled.ip() != Ipv4Addr::LOCALHOST {
        tokio::time::sleep(PROBE_DELAY).await;
        if let Some(other) = probe(dialled).await {
            return other;
        }
    }
    std::future::pending().await
}

async fn probe(dialled: SocketAddr) -> Option<SocketAddr> {
    let mut id = [0; ID_BYTES as usize];
    getrandom::fill(&mut id).ok()?;
    let mut packet = [&HEADER[..], &[ID_BYTES], &id, &[0]].concat();
    packet.resize(PROBE_BYTES, 0);
    let socket = UdpSocket::bind(any_port_toward(dialled)).await.ok()?;
    socket.send_to(&packet, dialled).await.ok()?;
    let (length, from) = socket.recv_from(&mut packet).await.ok()?;
    is_redirect(dialled, &id, from, &packet[..length]).then_some(from)
}

/// The reply must repeat the random connection id, which only the receiver of the probe knows.
fn is_redirect(dialled: SocketAddr, id: &[u8], from: SocketAddr, reply: &[u8]) -> bool {
    // After the first byte: version 0, an empty destination id, and the probe's id as the source.
    let expected = [&[0, 0, 0, 0, 0, ID_BYTES], id].concat();
    from.ip() != dialled.ip()
        && from.port() == dialled.port()
        && reply.get(1..).is_some_and(|rest| rest.starts_with(&expected))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_probes_answer_from_the_same_port_of_another_address_redirects() {
        let at = |last: u8, port: u16| SocketAddr::from(([10, 0, 0, last], port));
        let id = [7; 8];
        let reply = [&[0xc0, 0, 0, 0, 0, 0, 8][..], &id, &[0, 0, 0, 1]].concat();
        let redirects = |id: &[u8], from, reply: &[u8]| is_redirect(at(2, 7712), id, from, reply);
        assert!(redirects(&id, at(1, 7712), &reply));
        assert!(!redirects(&id, at(2, 7712), &reply));
        assert!(!redirects(&id, at(1, 53), &reply));
        assert!(!redirects(&[9; 8], at(1, 7712), &reply));
        assert!(!redirects(&id, at(1, 7712), &reply[..10]));
        assert!(!redirects(&id, at(1, 7712), &[]));
    }
}
