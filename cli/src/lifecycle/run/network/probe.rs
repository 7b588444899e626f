//! Decides from a few datagrams whether the system denies this process a subnet.
//!
//! No single host can tell. macOS exempts name servers from a denial (Apple's TN3179), and the router usually is one.
//! It also refuses a host that is off with the error of a denial.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};

use pomona_admin::network_check::{Refusal, Subnet, SubnetCheck};

/// No receiver answers there (RFC 863).
const DISCARD_PORT: u16 = 9;
/// Hosts of one sample, spread over the subnet. They outvote two name servers.
const SAMPLE_HOSTS: u32 = 6;
/// Coordinators of one sample. Those that are off must not outvote the other hosts.
const MAX_COORDINATORS: usize = 3;

/// Probes a subnet that has a broadcast address.
pub(super) fn probe(
    subnet: Subnet,
    coordinators: &[SocketAddr],
    is_macos: bool,
    send: impl Fn(Ipv4Addr) -> io::Result<()>,
) -> SubnetCheck {
    let ask =
        |targets: BTreeSet<Ipv4Addr>| verdict(subnet, is_macos, targets.into_iter().map(&send).collect());

    // Linux filters a service by address, so there nothing has to leave the machine.
    if !is_macos {
        return ask(BTreeSet::from([subnet.address]));
    }

    // A broadcast needs the permission, and no host. Its refusal proves nothing: an exemption may not cover it.
    if send(subnet.broadcast()).is_ok() {
        return SubnetCheck { subnet, refusal: None, has_sent: true };
    }

    // Absent hosts are refused only after repeated sends, so the hosts of a second sample tell them from a denial.
    let first = ask(sample(subnet, coordinators, 0));
    if first.refusal.is_some() { ask(sample(subnet, coordinators, 1)) } else { first }
}

/// Evenly spread hosts, each `shift` addresses further, and the subnet's coordinators. It leaves out the machine's own
/// address, which macOS lets every process reach.
fn sample(subnet: Subnet, coordinators: &[SocketAddr], shift: u32) -> BTreeSet<Ipv4Addr> {
    let first = subnet.network().to_bits() + 1;
    let hosts = subnet.broadcast().to_bits() - first;
    let stride = (hosts / SAMPLE_HOSTS).max(1);
    let offsets = (0..SAMPLE_HOSTS).map(|index| (stride / 2 + index * stride + shift) % hosts);
    let spread = offsets.map(|offset| Ipv4Addr::from_bits(first + offset));

    let neighbours = coordinators.iter().filter_map(|address| match address.ip().to_canonical() {
        IpAddr::V4(ip) => (subnet.contains(ip.into()) && ip != subnet.address).then_some(ip),
        IpAddr::V6(_) => None,
    });
    spread.filter(|ip| *ip != subnet.address).chain(neighbours.take(MAX_COORDINATORS)).collect()
}

/// The majority decides. Without one, the probe proves nothing.
fn verdict(subnet: Subnet, is_macos: bool, results: Vec<io::Result<()>>) -> SubnetCheck {
    let is_denial = |error: &io::Error| match error.kind() {
        ErrorKind::HostUnreachable => true,
        ErrorKind::PermissionDenied => !is_macos,
        _ => false,
    };
    let majority = results.len() / 2 + 1;

    let has_sent = results.iter().filter(|result| result.is_ok()).count() >= majority;
    let refusal = results.into_iter().filter_map(Result::err).filter(is_denial).nth(majority - 1);
    let refusal = refusal.map(|error| Refusal { errno: error.raw_os_error(), error: error.to_string() });
    SubnetCheck { subnet, refusal, has_sent }
}

pub(super) fn send(target: Ipv4Addr) -> io::Result<()> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    socket.set_nonblocking(true)?;
    socket.set_broadcast(true)?;
    socket.send_to(&[0], (target, DISCARD_PORT)).map(drop)
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    const OFFICE: Subnet = Subnet { address: Ipv4Addr::new(192, 168, 1, 20), prefix_bits: 24 };

    #[derive(Debug, PartialEq)]
    enum Outcome {
        Allowed,
        Denied,
        Unknown,
    }
    use Outcome::{Allowed, Denied, Unknown};

    fn outcome(check: &SubnetCheck) -> Outcome {
        match (&check.refusal, check.has_sent) {
            (None, true) => Allowed,
            (None, false) => Unknown,
            (Some(_), has_sent) => {
                assert!(!has_sent);
                Denied
            }
        }
    }

    /// Probes a Mac that refuses broadcasts, and each host that does not pass.
    fn on_mac(subnet: Subnet, coordinators: &[&str], passes: impl Fn(Ipv4Addr) -> bool) -> Outcome {
        let coordinators: Vec<_> = coordinators.iter().map(|address| address.parse().unwrap()).collect();
        outcome(&probe(subnet, &coordinators, true, |target| {
            assert!(subnet.contains(target.into()), "{target}");
            assert!(![subnet.network(), subnet.address].contains(&target), "{target}");
            let is_sent = target != subnet.broadcast() && passes(target);
            if is_sent { Ok(()) } else { Err(ErrorKind::HostUnreachable.into()) }
        }))
    }

    #[test]
    fn two_exempt_name_servers_hide_no_denial_wherever_they_are() {
        for prefix_bits in [8, 16, 22, 24, 28, 29] {
            let subnet = Subnet { prefix_bits, ..OFFICE };
            let router = Ipv4Addr::from_bits(subnet.network().to_bits() + 1);
            let asked = [0, 1].map(|shift| sample(subnet, &[], shift));
            let hosts: Vec<_> = asked.into_iter().flatten().chain([router]).collect();

            for (one, other) in hosts.iter().flat_map(|one| hosts.iter().map(move |other| (*one, *other))) {
                let found = on_mac(subnet, &[], |host| host == one || host == other);
                assert_eq!(found, Denied, "{subnet} {one} {other}");
            }
            assert_eq!(on_mac(subnet, &[], |_| true), Allowed, "{subnet}");
        }
    }

    #[test]
    fn a_subnet_of_two_machines_goes_by_the_other_one() {
        for own in [1, 2] {
            let cable = Subnet { address: Ipv4Addr::new(10, 0, 0, own), prefix_bits: 30 };
            assert_eq!([true, false].map(|passes| on_mac(cable, &[], |_| passes)), [Allowed, Denied]);
        }
    }

    #[test]
    fn the_coordinator_decides_where_half_of_a_subnet_is_exempt() {
        let grown = Subnet { prefix_bits: 23, ..OFFICE };
        for (coordinators, expected) in [
            (&["192.168.0.9:7712"][..], Denied),
            (&["[::ffff:192.168.0.9]:7712"], Denied),
            (&["192.168.1.9:7712"], Allowed),
            (&["192.168.1.20:7712", "203.0.113.7:7712", "[fd00::1]:7712"], Unknown),
        ] {
            assert_eq!(on_mac(grown, coordinators, |host| OFFICE.contains(host.into())), expected);
        }
    }

    #[test]
    fn hosts_that_are_off_are_no_denial() {
        let asked_often = sample(OFFICE, &[], 0);
        assert_eq!(on_mac(OFFICE, &[], |host| !asked_often.contains(&host)), Allowed);

        let off: Vec<_> = (2..=9).map(|host| format!("192.168.1.{host}:7712")).collect();
        let off: Vec<_> = off.iter().map(String::as_str).collect();
        assert_eq!(on_mac(OFFICE, &off, |host| host.octets()[3] > 9), Allowed);
    }

    #[test]
    fn only_the_error_of_a_denial_counts() {
        use ErrorKind::{HostUnreachable, NetworkUnreachable, PermissionDenied};
        for (is_macos, error, expected) in [
            (true, HostUnreachable, Denied),
            (true, NetworkUnreachable, Unknown),
            (true, PermissionDenied, Unknown),
            (false, PermissionDenied, Denied),
        ] {
            assert_eq!(outcome(&probe(OFFICE, &[], is_macos, |_| Err(error.into()))), expected, "{error:?}");
        }
    }

    #[test]
    fn an_allowed_mac_sends_one_broadcast_and_linux_only_to_itself() {
        for (is_macos, expected) in [(true, OFFICE.broadcast()), (false, OFFICE.address)] {
            let targets = RefCell::new(Vec::new());
            let check = probe(OFFICE, &[], is_macos, |target| {
                targets.borrow_mut().push(target);
                Ok(())
            });
            assert_eq!((outcome(&check), targets.into_inner()), (Allowed, vec![expected]));
        }
    }
}
